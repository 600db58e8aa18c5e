"""Imports a handler, and finds what its modules have created.

This module does not import the SDK's clients, because the application may patch the standard library first.
"""

import atexit
import gc
import importlib
import os
import sys
import traceback
from dataclasses import dataclass
from functools import reduce
from types import ModuleType
from typing import Any

import click

from ostraka._cli.exits import Exit
from ostraka._cli.session import Failure
from ostraka._core.routing import registry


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

        # The dictionaries are copied, because a thread of the application may change them meanwhile.
        handler_module, _, _ = function.partition(":")
        new_modules = [name for name in sys.modules.copy() if name not in earlier_modules]
        names = [handler_module, *new_modules]
        modules = [module for module in map(sys.modules.get, names) if type(module) is ModuleType]
        variables = [value for module in modules for value in vars(module).copy().values()]
        new_clients = list(set(registry.clients) - earlier_clients)
        return cls(handler, value_class, new_clients, variables)

    def instances(self, *classes: type) -> list[Any]:
        """Return the global variables of these classes. `isinstance` would evaluate lazy objects, such as Django's."""
        return [value for value in self.variables if issubclass(type(value), classes)]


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
