"""The public names of the SDK, and the objects that the pages of the API reference describe."""

from pathlib import Path
from types import ModuleType

from scripts.api_reference import blocks

_BLOCKING_NAMES = {"TypedScan": "TypedRows"}
"""The asyncio classes whose blocking counterpart has another name."""

_ONLY_ASYNCIO = {"Scan", "Balancer", "DEFAULT_HOST", "DEFAULT_PORT", "DEFAULT_TIMEOUT_S"}
"""The names in `ostraka.aio` that have no blocking counterpart with the same methods."""


def described_objects() -> list[tuple[str, str]]:
    """Return the path of each object that has a generated block, with the file name of its page."""
    return [(block.name, Path(block.document).name) for block in blocks()]


def exported(module: ModuleType) -> dict[str, object]:
    """Return the objects in `__all__` by name, except submodules and the version."""
    objects = {name: getattr(module, name) for name in module.__all__ if not name.startswith("_")}
    return {name: each for name, each in objects.items() if not isinstance(each, ModuleType)}


def members(cls: type) -> list[str]:
    """Return the names of the public methods and attributes of a class."""
    return [name for name in dir(cls) if not name.startswith("_")]


def described_as(path: str) -> str:
    """Return the path under which the reference describes a public object that may have several."""
    module, _, name = path.rpartition(".")
    if module == "ostraka.aio" and name not in _ONLY_ASYNCIO:
        return f"ostraka.{_BLOCKING_NAMES.get(name, name)}"
    if path in ("ostraka.txn.RangeResult", "ostraka.txn.TxnResult"):
        return f"ostraka.{name}"
    return path
