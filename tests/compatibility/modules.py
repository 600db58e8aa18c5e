"""The module paths of the SDK on which a program may rely."""

import importlib
import pkgutil
from collections.abc import Iterable, Iterator

import ostraka.v1
from tests.compatibility import sdk
from tests.compatibility.comparison import Offer


def public_paths() -> list[str]:
    """Return the public module paths of this checkout.

    They are the modules of the API reference, the generated gRPC API, and the modules that define a public class or
    function, because its pickle names that module. Paths with a component that starts with an underscore are internal.
    """
    names = sdk.all_public_names()
    generated = (module.name for module in pkgutil.iter_modules(ostraka.v1.__path__, "ostraka.v1."))
    paths = {*names, *generated, *_defining_modules(names)}
    packages = {path.rpartition(".")[0] for path in paths}
    return sorted(path for path in paths | packages if path.split(".")[0] == "ostraka" and "._" not in path)


def _defining_modules(names: sdk.Names) -> Iterator[str]:
    for path, public in names.items():
        module = importlib.import_module(path)
        values = (getattr(module, name) for name in public)
        yield from (value.__module__ for value in values if callable(value))


def offered(paths: Iterable[str]) -> Offer:
    """Return those of `paths` that can be imported."""
    return {path: {} for path in paths if _imports(path)}


def _imports(path: str) -> bool:
    try:
        importlib.import_module(path)
    except ModuleNotFoundError:
        return False
    return True
