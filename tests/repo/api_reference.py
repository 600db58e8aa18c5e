"""The public names of the SDK, and the objects that the pages of the API reference describe."""

from __future__ import annotations

import re
from types import ModuleType

from tests.repo.sources import ROOT

_DIRECTIVE = re.compile(r"^::: (\S+)", flags=re.MULTILINE)

_BLOCKING_NAMES = {"TypedScan": "TypedRows"}
"""The asyncio classes whose blocking counterpart has another name."""

_ONLY_ASYNCIO = {"Scan", "Balancer", "DEFAULT_HOST", "DEFAULT_PORT", "DEFAULT_TIMEOUT_S"}
"""The names in `ostraka.aio` that have no blocking counterpart with the same methods."""


def directives() -> list[tuple[str, str]]:
    """Return the path of each object whose docstring `make docs` inserts, with the file name of its page."""
    pages = sorted((ROOT / "docs").rglob("api-*.md"))
    return [(path, page.name) for page in pages for path in _DIRECTIVE.findall(page.read_text())]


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
