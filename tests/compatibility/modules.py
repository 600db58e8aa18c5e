"""The module paths of the SDK on which a program may rely."""

import importlib
import pkgutil
from collections.abc import Iterable

import ostraka.v1
from tests.compatibility import sdk
from tests.compatibility.comparison import Offer


def public_paths() -> list[str]:
    """Return the paths of the public modules and of the generated gRPC API, with their packages."""
    generated = (module.name for module in pkgutil.iter_modules(ostraka.v1.__path__, "ostraka.v1."))
    paths = {*sdk.MODULES, *generated}
    packages = {path.rpartition(".")[0] for path in paths if "." in path}
    return sorted(paths | packages)


def offered(paths: Iterable[str]) -> Offer:
    """Return those of `paths` that can be imported."""
    return {path: {} for path in paths if _imports(path)}


def _imports(path: str) -> bool:
    try:
        importlib.import_module(path)
    except ModuleNotFoundError:
        return False
    return True
