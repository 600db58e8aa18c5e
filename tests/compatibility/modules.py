"""The module paths of the SDK that a program can import: those in which no component starts with an underscore."""

import importlib
from collections.abc import Iterable
from pathlib import Path

import ostraka
from tests.compatibility.comparison import Offer


def public_paths() -> list[str]:
    """Return the public module paths of this checkout."""
    package = Path(ostraka.__file__).parent
    files = (file.relative_to(package.parent).with_suffix("") for file in package.rglob("*.py"))
    paths = (".".join(file.parts).removesuffix(".__init__") for file in files)
    return sorted(path for path in paths if "._" not in path)


def offered(paths: Iterable[str]) -> Offer:
    """Return those of `paths` that can be imported."""
    return {path: {} for path in paths if _imports(path)}


def _imports(path: str) -> bool:
    try:
        importlib.import_module(path)
    except ModuleNotFoundError:
        return False
    return True
