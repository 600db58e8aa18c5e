"""Constructs a single replica from its stored state."""

from ostraka_server.rules.epochs import Configuration
from ostraka_server.rules.paxos import Durable, PaxosConfig, Replica
from tests.server.rules.paxos.member import SteadyRandom

FOUNDERS = Configuration(1, {1: "n1", 2: "n2", 3: "n3"})
EMPTY, DEFAULTS = Durable(), PaxosConfig()


def replica(durable: Durable = EMPTY, config: PaxosConfig = DEFAULTS) -> Replica:
    """Replica 1 of three."""
    random = SteadyRandom(0.0)
    return Replica(replica=1, configuration=FOUNDERS, config=config, random=random, durable=durable, now=0.0)
