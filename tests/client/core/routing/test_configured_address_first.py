"""An error about an unreachable cluster begins with the addresses that the application has configured."""

from ostraka._core.routing.failures import no_node
from tests.client.core.routing.known_nodes import nodes_of, refuse


def test_the_configured_addresses_precede_the_advertised_ones() -> None:
    nodes = nodes_of("proxy:1", "a3:1")
    refuse(nodes, "a2:1", "a3:1", "a1:1", "proxy:1")
    assert no_node(nodes.unreachable) == (
        "no node can be reached: proxy:1 (refused), a3:1 (refused), a2:1 (refused), a1:1 (refused)"
    )
