"""Keeps the imports of the SDK and the node eager in a program that runs with `-X lazy_imports=all`.

Generated protobuf modules, including grpcio's, import their dependencies only for the side effect. Finalizers, forked
processes and the client's event loop must not import at all, because they could wait for a lock that is never released.
"""

import sys
from typing import Final

_EAGER: Final = "ostraka.", "ostraka_server."
_MAY_BE_LAZY: Final = "ostraka._cli", "ostraka.testing"


def keep_imports_eager() -> None:
    """Exempt those modules from lazy imports. The program's own filter still decides for all others."""
    previous = sys.get_lazy_imports_filter()

    def is_lazy(importer: str | None, imported: str, names: tuple[str, ...] | None) -> bool:
        if importer is not None and _must_be_eager(importer):
            return False
        return previous is None or previous(importer, imported, names)

    sys.set_lazy_imports_filter(is_lazy)


def _must_be_eager(module: str) -> bool:
    return module.endswith("_pb2") or (module.startswith(_EAGER) and not module.startswith(_MAY_BE_LAZY))
