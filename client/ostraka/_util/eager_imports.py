"""Keeps the imports of the SDK and the node eager in a program that runs with `-X lazy_imports=all`.

Generated protobuf modules, including grpcio's, import their dependencies only for the side effect. Finalizers, forked
processes and the client's event loop must not import at all, because they could wait for a lock that is never released.
"""

import sys
from typing import Final

_EAGER: Final = "ostraka.", "ostraka_server."
_MAY_BE_LAZY: Final = "ostraka.testing"


def keep_imports_eager() -> None:
    """Exempt those modules from lazy imports. The program's own filter still decides for all others."""
    previous = sys.get_lazy_imports_filter()

    def is_lazy(importer: str | None, imported: str, names: tuple[str, ...] | None) -> bool:
        if importer is not None and _must_be_eager(importer):
            return False
        return previous is None or previous(importer, imported, names)

    sys.set_lazy_imports_filter(is_lazy)


def import_sdk_on_demand() -> None:
    """Make the SDK's imports lazy, for a short command that neither forks nor uses the blocking client."""

    def is_lazy(importer: str | None, imported: str, names: tuple[str, ...] | None) -> bool:
        return (
            importer is not None and importer.startswith(("ostraka.", "ostraka_cli.")) and not _is_generated(importer)
        )

    sys.set_lazy_imports_filter(is_lazy)
    sys.set_lazy_imports("all")


def _must_be_eager(module: str) -> bool:
    return _is_generated(module) or (module.startswith(_EAGER) and not module.startswith(_MAY_BE_LAZY))


def _is_generated(module: str) -> bool:
    return module.endswith("_pb2")
