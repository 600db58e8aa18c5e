"""Resolves the aliases that the `type` statement creates, for code that inspects an application's types."""

from typing import Annotated, Any, TypeAliasType, get_args, get_origin


def unaliased(kind: Any) -> Any:
    """Return the type that an alias or `Annotated` stands for, through any number of them.

    An alias is evaluated on first use, so this raises whatever its definition raises, such as NameError.
    """
    origin = get_origin(kind)
    if origin is Annotated:
        return unaliased(kind.__origin__)
    if isinstance(kind, TypeAliasType):
        return unaliased(kind.__value__)
    if not isinstance(origin, TypeAliasType):
        return kind

    arguments = dict(zip(origin.__type_params__, get_args(kind), strict=False))
    value = origin.__value__
    if parameters := getattr(value, "__parameters__", ()):
        return unaliased(value[tuple(arguments.get(parameter, parameter) for parameter in parameters)])
    is_parameter = any(value is parameter for parameter in arguments)
    return unaliased(arguments[value] if is_parameter else value)
