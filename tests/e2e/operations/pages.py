"""The address of a node's status page, and text that the page must not interpret."""

from ostraka.testing._devcluster.ports import HOST
from tests.e2e.harness import Cluster

HARMFUL = "<img src=x onerror=document.title='broken'>\n\x1b[31m"


def address(cluster: Cluster, node: str = "n1") -> str:
    return f"http://{HOST}:{cluster[node].node.http_port}/"
