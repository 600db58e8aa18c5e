"""The calling convention of `@client.transactional`, which is the same for both clients."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

Result = TypeVar("Result")
Wrapper = TypeVar("Wrapper", bound=Callable[..., Any])

_OWNER_NAMES: Final = frozenset(("self", "cls"))
_TRANSACTION_NAMES: Final = frozenset(("tx", "txn", "transaction"))


class Decorated(Generic[Result]):
    """A decorated function or method, and the position of its transaction parameter."""

    def __init__(self, function: Callable[..., Result]) -> None:
        check_not_generator(function)
        self._function = function
        self._signature: inspect.Signature | None = None
        with suppress(TypeError, ValueError):  # Some callables that are implemented in C have no signature.
            self._signature = inspect.signature(function)
        self._position = int(self._is_method())

    def _is_method(self) -> bool:
        names = list(self._signature.parameters) if self._signature else []
        first, second, *_ = *names, "", ""
        scope = getattr(self._function, "__qualname__", "").rpartition(".")[0]
        is_in_class = bool(scope) and not scope.endswith("<locals>") and not inspect.ismethod(self._function)
        names_transaction_second = first not in _TRANSACTION_NAMES and second in _TRANSACTION_NAMES
        return first in _OWNER_NAMES or (is_in_class and names_transaction_second)

    def is_given(self, kind: type, args: tuple[Any, ...]) -> bool:
        """Return whether the caller passes a transaction of its own, in which the function is to run."""
        return len(args) > self._position and isinstance(args[self._position], kind)

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[Any], Result]:
        """Return a function that takes a transaction and calls the decorated function with it."""
        before, after = args[: self._position], args[self._position :]
        return lambda transaction: self._function(*before, transaction, *after, **kwargs)

    def wraps(self, wrapper: Wrapper) -> Wrapper:
        """Give `wrapper` the function's name, docstring and signature, without the transaction parameter."""
        functools.update_wrapper(wrapper, self._function)
        if self._signature is not None:
            parameters = [
                each
                for position, each in enumerate(self._signature.parameters.values())
                if position != self._position or each.kind is each.VAR_POSITIONAL
            ]
            vars(wrapper)["__signature__"] = self._signature.replace(parameters=parameters)
        return wrapper


def check_not_generator(function: Callable[..., Any]) -> None:
    """Raise TypeError if the body of `function` would run only after its transaction has ended."""
    for each in (function, inspect.unwrap(function)):
        if inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each):
            raise TypeError(
                "a transaction function cannot be a generator, because its body would run after the commit: "
                "collect the values in a list and return it"
            )
