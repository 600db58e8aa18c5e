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

lazy from ostraka.testing._cluster import Cluster
lazy from ostraka.testing._errors import ClusterError
lazy from ostraka.testing._jobs import run_jobs
lazy from ostraka.testing._mixin import ClusterMixin
lazy from ostraka.testing._node import Node
lazy from ostraka.testing._redirection import real_clients

__all__ = ["Cluster", "ClusterError", "ClusterMixin", "Node", "real_clients", "run_jobs"]


def __dir__() -> list[str]:
    return __all__
