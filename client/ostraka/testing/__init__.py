"""A throwaway cluster with fault injection, for testing programs that use Ostraka. It requires the `server` extra.

    from ostraka.testing import Cluster

    with Cluster() as cluster:
        client = cluster.client()
        client.put("greeting", "hello")
        cluster.leader().kill()
        assert client.get("greeting").value == b"hello"

pytest finds the fixtures `ostraka_cluster`, `ostraka_client` and `ostraka_aio_client` without any configuration.
`ClusterMixin` serves `unittest` and Django's test runner. `run_jobs` runs the jobs of a queue inside a test.
Exported names are imported on first use, because pytest imports this package in every run.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ostraka.testing._cluster import Cluster
    from ostraka.testing._errors import ClusterError
    from ostraka.testing._jobs import run_jobs
    from ostraka.testing._mixin import ClusterMixin
    from ostraka.testing._node import Node
    from ostraka.testing._redirection import real_clients

__all__ = ["Cluster", "ClusterError", "ClusterMixin", "Node", "real_clients", "run_jobs"]

_MODULES = {
    "Cluster": "cluster",
    "ClusterError": "errors",
    "ClusterMixin": "mixin",
    "Node": "node",
    "real_clients": "redirection",
    "run_jobs": "jobs",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}._{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return __all__
