"""Imports a handler, and finds what its modules have created.

This module does not import the SDK's clients, because the application may patch the standard library first.
"""

import atexit
import gc
import importlib
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, reduce
from pathlib import Path
from types import LazyImportType, ModuleType
from typing import Any

import click

from ostraka._core.routing import registry
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure


@dataclass(frozen=True)
class Application:
    """The result of importing a handler."""

    handler: Any
    value_type: Any
    """The class that --type names, or None."""
    clients: list[Any]
    """The asyncio clients that the import has created, including those inside blocking clients."""
    variables: list[Any]
    """The global variables of the imported modules, beginning with those of the handler's module."""

    @classmethod
    def load(cls, function: str, value_type: str | None) -> Application:
        """Import the objects that two texts of the form `module:name` refer to."""
        # Commands exit without collecting garbage, but the application may rely on that to flush its open files.
        atexit.register(gc.unfreeze)

        earlier_modules = set(sys.modules)
        earlier_clients = set(registry.clients)
        sys.path.insert(0, os.getcwd())
        handler = _imported(function)
        value_class = None if value_type is None else _imported(value_type)

        handler_module, _, _ = function.partition(":")
        _complete_lazy_imports(handler_module, earlier_modules)

        # The dictionaries are copied, because a thread of the application may change them meanwhile.
        new_modules = [name for name in sys.modules.copy() if name not in earlier_modules]
        names = [handler_module, *new_modules]
        modules = [module for module in map(sys.modules.get, names) if type(module) is ModuleType]
        variables = [value for module in modules for value in vars(module).copy().values()]
        new_clients = list(set(registry.clients) - earlier_clients)
        return cls(handler, value_class, new_clients, variables)

    def instances(self, *classes: type) -> list[Any]:
        """Return the global variables of these classes. `isinstance` would evaluate lazy objects, such as Django's."""
        return [value for value in self.variables if issubclass(type(value), classes)]


def _complete_lazy_imports(handler_module: str, earlier_modules: set[str]) -> None:
    """Run the lazy imports of the application's own modules, which may declare its queues. Libraries keep theirs."""
    package, _, _ = handler_module.partition(".")

    def is_own(name: str) -> bool:
        root, _, _ = name.partition(".")
        return root == package or (root not in earlier_modules and _is_outside_libraries(sys.modules.get(root)))

    visited = set[str]()
    # `lazy import shop.queues` binds only `shop`, so the variables do not reveal the submodule. `lazy_modules` does.
    while pending := sorted(filter(is_own, {*sys.modules.copy(), *sys.lazy_modules} - visited)):
        visited.update(pending)
        for name in pending:
            _run_lazy_import(name, partial(importlib.import_module, name))
            for variable, value in dict(getattr(sys.modules.get(name), "__dict__", {})).items():
                if type(value) is LazyImportType:
                    _run_lazy_import(f"{name}.{variable}", partial(getattr, sys.modules[name], variable))


def _is_outside_libraries(module: object) -> bool:
    """Return whether a module was imported from a file or folder that belongs neither to Python nor to a library."""
    if type(module) is not ModuleType:
        return False
    location = vars(module).get("__file__") or next(iter(vars(module).get("__path__", ())), None)
    if location is None:
        return False
    path = Path(location)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return not is_installed and not path.is_relative_to(sysconfig.get_path("stdlib"))


def _run_lazy_import(name: str, run: Callable[[], object]) -> None:
    try:
        run()
    except ImportError:
        pass  # It is optional, or is meant only for type checkers.
    except Exception, SystemExit:
        traceback.print_exc()
        raise Failure(f"importing {name} raised the exception above", Exit.USAGE) from None


def _imported(path: str) -> Any:
    """Return the object that `module:name` refers to. If the module's own code fails, print its traceback."""
    module_name, _, name = path.partition(":")
    if not all(part.isidentifier() for part in (*module_name.split("."), *name.split("."))):
        raise click.UsageError(f"{path!r} must name a module and an object in it, as in tasks:send_email")

    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:
        # This distinguishes a missing module or parent package from a failed import inside the module.
        if isinstance(error, ModuleNotFoundError) and f"{module_name}.".startswith(f"{error.name}."):
            raise Failure(
                f"there is no module {module_name}: run the command in the directory that contains it, or install it "
                "in the same environment as ostraka",
                Exit.USAGE,
            ) from None
        traceback.print_exc()
        raise Failure(f"importing {module_name} raised the exception above", Exit.USAGE) from None

    try:
        return reduce(getattr, name.split("."), module)
    except AttributeError:
        raise Failure(f"module {module_name} does not define {name}", Exit.USAGE) from None
