"""What a Python program can name of the SDK: modules, names, signatures, defaults, types, bases, values.

It is read from the imported modules, so it does not matter in which private module a name is defined, nor how it came
to be there: the methods of `ostraka.Client` are made from those of `ostraka.aio.Client`, exceptions come on demand.
"""

import ast
import enum
import importlib.util
import inspect
import itertools
import sys
import types
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from google.protobuf.message import Message

from ostraka._util.public import defining_module
from tests.compatibility.annotations import PRIVATE, in_words, is_own, is_union, resolved, unaliased
from tests.compatibility.comparison import GIVEN, NEEDED, Offer
from tests.repo import sources

MODULES = (
    "ostraka",
    "ostraka.aio",
    "ostraka.backup.create",
    "ostraka.backup.errors",
    "ostraka.backup.job",
    "ostraka.backup.model",
    "ostraka.backup.query",
    "ostraka.backup.reader",
    "ostraka.backup.restore",
    "ostraka.backup.update",
    "ostraka.backup.verification",
    "ostraka.balancing",
    "ostraka.checking",
    "ostraka.checking.transactions",
    "ostraka.election",
    "ostraka.errors",
    "ostraka.integrations.celery",
    "ostraka.integrations.limits",
    "ostraka.prometheus",
    "ostraka.recipes.queue",
    "ostraka.testing",
    "ostraka.testing.plugin",
    "ostraka.txn",
)
"""The public modules, except the generated ones. An object in several of them is described under the first one."""

FIXTURES = "ostraka.testing.plugin."
"""The prefix of the test kit's fixtures. Programs name them, but never call them."""

OPERATORS = (
    *("__enter__", "__exit__", "__aenter__", "__aexit__"),
    *("__iter__", "__next__", "__aiter__", "__anext__", "__getitem__", "__len__", "__contains__"),
    *("__eq__", "__ne__", "__lt__", "__gt__", "__le__", "__ge__"),
)

type Names = Mapping[str, Sequence[str]]
"""Of each module, names that it offers."""
type Things = Iterator[tuple[str, dict[str, Any]]]


def public_names(modules: Iterable[str] = MODULES) -> Names:
    """Return the names that each module exports."""
    return {name: sorted(importlib.import_module(name).__all__) for name in modules}


def names_of(offer: Offer) -> Names:
    """The names that an offer describes."""
    return {thing: about["names"] for thing, about in offer.items() if "names" in about}


def offered(names: Names) -> Offer:
    """What stands behind these names now; those that nothing stands behind are left out."""
    return dict(_Sdk(names).things())


class _Sdk:
    def __init__(self, names: Names) -> None:
        self._modules: dict[str, dict[str, object]] = {}
        self._paths: dict[int, str] = {}
        """By the identities of classes, functions and aliases of types: under which name they are described."""
        for module, wanted in names.items():
            if importlib.util.find_spec(module) is None:
                continue
            there = importlib.import_module(module)
            self._modules[module] = {name: getattr(there, name) for name in wanted if hasattr(there, name)}
            for name, value in self._modules[module].items():
                if callable(value) or is_union(unaliased(value)):
                    self._paths.setdefault(id(value), f"{module}.{name}")

    def things(self) -> Things:
        for module, values in self._modules.items():
            things = {name: list(self._thing(f"{module}.{name}", value)) for name, value in values.items()}
            yield module, {"names": [name for name in things if things[name]]}
            yield from itertools.chain(*things.values())

    def _thing(self, path: str, value: Any) -> Things:
        known = self._paths.get(id(value), path)
        if known != path:
            yield path, {"is": known}
        elif isinstance(value, types.ModuleType):
            yield path, {"is": value.__name__}
        elif path.startswith(FIXTURES):
            yield path, {"is a fixture": "fixture" in type(value).__name__.lower()}
        elif is_union(unaliased(value)):
            yield path, {"one of": self._types(value, {})}
        elif isinstance(value, type):
            yield from self._class(path, value)
            if not issubclass(value, enum.Enum) and not getattr(value, "_is_protocol", False):
                yield from self._function(path, value)
        elif callable(value):
            yield from self._function(path, value)
        else:
            yield path, {} if path == "ostraka.__version__" else _constant(value)

    # -- classes

    def _class(self, path: str, kind: type) -> Things:
        own = list(filter(is_own, kind.__mro__))
        bases = [self._paths.get(id(each)) if each in own else each.__qualname__ for each in kind.__mro__[1:-1]]
        about: dict[str, Any] = {"bases": [name for name in bases if name not in (None, "ABC", "Generic", "Protocol")]}
        about["operators"] = _operators(kind)
        if issubclass(kind, tuple):
            about["unpacks to"] = ", ".join(getattr(kind, "_fields", ()))
        yield path, about
        for name in sorted({name for each in own for name in _attributes(each)}):
            yield from self._member(f"{path}.{name}", kind, name)

    def _member(self, path: str, kind: type, name: str) -> Things:
        value = inspect.getattr_static(kind, name, None)
        if isinstance(value, enum.Enum):
            yield path, {"value": _plain(value.value)}
        elif isinstance(value, property):
            yield path, {GIVEN: self._types(inspect.signature(value.fget).return_annotation, _scope(value.fget))}
        elif inspect.isroutine(value):
            yield from self._function(
                path, getattr(kind, name), method=not isinstance(value, staticmethod | classmethod)
            )
        else:
            is_constant = isinstance(value, int | float) and name not in getattr(kind, "__dataclass_fields__", ())
            about = _constant(value) if is_constant else {}  # texts are for people
            yield path, about | self._annotated(kind, name)

    def _annotated(self, kind: type, name: str) -> dict[str, Any]:
        for each in kind.__mro__:
            if annotation := inspect.get_annotations(each).get(name):
                return {GIVEN: self._types(annotation, vars(sys.modules[defining_module(each)]))}
        return {}

    # -- functions

    def _function(self, path: str, function: Callable[..., object], method: bool = False) -> Things:
        """A function, or what a class takes to make one of it."""
        if isinstance(function, types.GenericAlias):  # Newer versions of Python report a signature for it.
            return
        try:
            signature, scope = inspect.signature(function), _scope(function)
        except ValueError:  # a class that is made as some builtin is
            return
        parameters = list(signature.parameters.values())[method:]
        needed = [each for each in parameters if each.default is each.empty and each.kind not in _VARIADIC]
        if any(_is_message(resolved(each.annotation, scope)) for each in needed):
            return  # it is between the SDK and the wire: programs have no messages
        about: dict[str, Any] = {NEEDED: [each.name for each in needed]}
        if not isinstance(function, type):
            about["awaited"] = inspect.iscoroutinefunction(function)
            about[GIVEN] = self._types(signature.return_annotation, scope)
            if about[GIVEN] == [PRIVATE]:  # then this is all that can be done with it
                about["operators"] = _operators(resolved(signature.return_annotation, scope))
        yield f"{path}()", about
        for position, parameter in enumerate(parameters, 1):
            if not parameter.name.startswith("_"):
                default = {} if parameter.default is parameter.empty else {"default": _plain(parameter.default)}
                accepted = self._types(parameter.annotation, scope)
                yield f"{path}({parameter.name})", {"given": _ways(parameter, position), "takes": accepted} | default

    def _types(self, annotation: object, scope: Mapping[str, object]) -> list[str]:
        return in_words(resolved(annotation, scope), lambda named: self._paths.get(id(named)))


_VARIADIC = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def _ways(parameter: inspect.Parameter, position: int) -> list[str]:
    """How an argument may be given."""
    if parameter.kind in _VARIADIC:
        return ["any number"]
    ways = [] if parameter.kind is parameter.KEYWORD_ONLY else [f"as argument {position}"]
    return ways + ([] if parameter.kind is parameter.POSITIONAL_ONLY else ["by name"])


def _attributes(kind: type) -> Iterator[str]:
    """The public attributes that a class defines, or that its methods give to `self`."""
    source = sources.definition(kind)
    given = (node for node in ast.walk(source) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    names = {node.attr for node in given if isinstance(node.value, ast.Name) and node.value.id == "self"}
    names |= set(vars(kind)) | set(inspect.get_annotations(kind))
    return (name for name in names if not name.startswith("_"))


def _operators(kind: type) -> list[str]:
    own = list(filter(is_own, kind.__mro__))
    return [name for name in OPERATORS if any(name in vars(each) for each in own)]


def _scope(function: Callable[..., object]) -> Mapping[str, object]:
    """Where the names in a function's annotations are looked up: where it was written, then where it was wrapped."""
    if isinstance(function, type):
        return ChainMap(*(vars(sys.modules[defining_module(each)]) for each in function.__mro__))
    return ChainMap(inspect.unwrap(function).__globals__, function.__globals__)


def _is_message(annotation: object) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, Message)


def _constant(value: object) -> dict[str, Any]:
    return {"value": _plain(value)} if isinstance(value, int | float | str | bytes) else {"type": type(value).__name__}


def _plain(value: object) -> Any:
    """As JSON has it, where it has it."""
    if isinstance(value, enum.Enum):
        return str(value)
    if " at 0x" in repr(value):  # The address differs between processes.
        return f"a {type(value).__name__}"
    return value if value is None or isinstance(value, bool | int | float | str) else repr(value)
