"""Records an OpenTelemetry span for each call, if the application has configured a tracer provider.

1. Without the package `opentelemetry-api`, `traced` returns the method itself. The SDK never imports the package first.
2. A span has the name of the method, and the class of its error. It has no error message, which could contain a key.
3. `traced` reads the parent span from the context, and does not change the context. A call can therefore begin on its
   caller's thread and end on the event loop (`direct.py`), and background tasks never inherit the span of a call.
   The task of a blocking call copies the context of the calling thread, so its span has the right parent.
4. A `traced` method counts once, because it calls others only through `untraced`, or through `_Steps` of
   `_aio/methods/keys.py` if it passes the client on. `transact` and the recipes are built on the public methods, so
   their reads and commits do count.
"""

import functools
import importlib.util
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

from ostraka._util import main_hub

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer


_API: Final = "opentelemetry.trace"
_OPERATION: Final = "_ostraka_operation"


def _is_available() -> bool:
    disabled = os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").split(",")
    if "ostraka" in map(str.strip, disabled):
        return False
    try:
        return importlib.util.find_spec(_API) is not None
    except ImportError, ValueError:
        return False


_IS_AVAILABLE: Final = _is_available()


def traced[Method: Callable[..., Awaitable[Any]]](operation: str) -> Callable[[Method], Method]:
    """Return a decorator that records a span named `operation` for each call of a coroutine function."""

    def decorate(method: Method) -> Method:
        vars(method)[_OPERATION] = operation  # Every wrapper copies this.

        @functools.wraps(method)
        async def call(*args: Any, **kwargs: Any) -> Any:
            if _API not in sys.modules or (tracer := _tracer()) is None:
                return await method(*args, **kwargs)
            with _recorded(tracer, operation):
                return await method(*args, **kwargs)

        return cast(Method, call) if _IS_AVAILABLE else method

    return decorate


def operations_of(kind: type) -> dict[str, str]:
    """Return the operation of each `traced` method of a class, by the method's name.

    A method that a subclass overrides keeps the operation that it has in the base class.
    """
    operations = {}
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if _OPERATION in getattr(member, "__dict__", ()):
                operations[name] = vars(member)[_OPERATION]
    return operations


def untraced[Method: Callable[..., Awaitable[Any]]](method: Method) -> Method:
    """Return the function behind a `traced` one, for a call that is part of another call's span."""
    return getattr(method, "__wrapped__", method)


@contextmanager
def span_of(operation: str, *, is_parent: bool = False) -> Iterator[None]:
    """Record a span for a `with` block. With `is_parent`, the spans that begin within the block are its children."""
    if not _IS_AVAILABLE or _API not in sys.modules or (tracer := _tracer()) is None:
        yield
        return
    with _recorded(tracer, operation) as span:
        if not is_parent:
            yield
            return
        with _api().use_span(span, record_exception=False, set_status_on_exception=False):
            yield


@contextmanager
def _recorded(tracer: Tracer, operation: str) -> Iterator[Span]:
    attributes = {"db.system.name": "ostraka", "db.operation.name": operation}
    span = tracer.start_span(operation, kind=_api().SpanKind.CLIENT, attributes=attributes)
    try:
        yield span
    except Exception as error:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(_api().StatusCode.ERROR)
        raise
    finally:
        # Ending a span runs the application's exporters, whose locks gevent may have patched.
        # It therefore runs in gevent's main hub if possible. `spawn` returns whether that hub has taken the call.
        if main_hub.is_here() or not main_hub.spawn(span.end):
            span.end()


def _tracer() -> Tracer | None:
    return _tracer_of(_api().get_tracer_provider())


@functools.cache
def _api() -> ModuleType:
    return importlib.import_module(_API)


@functools.lru_cache(maxsize=1)
def _tracer_of(provider: Any) -> Tracer | None:
    if isinstance(provider, _api().ProxyTracerProvider | _api().NoOpTracerProvider):
        return None
    return cast("Tracer", provider.get_tracer("ostraka"))
