"""Starts replicas in a given epoch, and collects their messages."""

from ostraka_server.base.values import Ballot
from ostraka_server.rules.epochs import Configuration
from ostraka_server.rules.paxos import Durable, PaxosConfig, Replica
from ostraka_server.rules.paxos.messages import Send
from tests.server.rules.paxos.member import SteadyRandom

FIRST = Configuration(1, {1: "n1", 2: "n2", 3: "n3"})
OLD = Ballot(1, 7, 2)


def start(configuration: Configuration, durable: Durable, replica: int = 1) -> Replica:
    started = Replica(
        replica=replica,
        configuration=configuration,
        config=PaxosConfig(),
        random=SteadyRandom(0.0),
        durable=durable,
        now=0.0,
    )
    started.set_peers((1, 2, 3, 4))
    return started


def sent(replica: Replica) -> list[Send]:
    ready = replica.ready()
    return ready.before_sync + ready.after_sync
