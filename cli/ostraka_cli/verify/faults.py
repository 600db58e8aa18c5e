"""The faults that `ostraka verify --dev` injects into its throwaway cluster."""

from collections import Counter
from itertools import cycle
from typing import Final

from ostraka._core.state.base import core_of
from ostraka._util.phrases import counted
from ostraka._util.waiting import until
from ostraka.aio import Client
from ostraka.errors import OstrakaError
from ostraka.testing import Cluster, ClusterError, Node
from ostraka.v1 import cluster_pb2
from ostraka_cli.verify.verifier import Verifier

CALM_S: Final = 3.0
"""The time between the recovery from one fault and the next fault."""
FAULT_S: Final = 3.0
"""The time for which a node stays killed or frozen."""
RECOVERY_S: Final = 120.0
"""The time that the cluster gets to recover from a fault."""
POLL_S: Final = 0.25


class Faults:
    """Injects one fault at a time, and waits until the cluster has recovered from it."""

    def __init__(self, cluster: Cluster, client: Client, verifier: Verifier) -> None:
        self.injected = Counter[str]()
        self._cluster = cluster
        self._client = client
        self._verifier = verifier
        self._clock = core_of(client).clock

    async def run(self) -> None:
        """Inject faults until the verifier stops. If the cluster does not recover, the run is inconclusive."""
        try:
            for fault in cycle((self._kill, self._freeze, self._replace, self._kill_all)):
                await self._clock.sleep(CALM_S)
                node, label = await self._next_victim()
                if self._verifier.is_stopping:
                    return
                await fault(node, label)
                if not await until(self._clock, self._is_healthy, self._clock.now() + RECOVERY_S, poll_s=POLL_S):
                    raise ClusterError(f"not every node was ready after {RECOVERY_S:.0f} s")
        except (ClusterError, OSError, OstrakaError) as error:
            self._verifier.doubt(f"The cluster did not recover from a fault: {error}")

    def description(self) -> str:
        """Return a sentence that counts the faults so far."""
        counts = ", ".join(counted(number, kind) for kind, number in self.injected.items())
        return f"Injected faults: {counts or 'none, because the run was too short'}."

    async def _next_victim(self) -> tuple[Node, str]:
        """Return the leader of another shard each time, and its label for the timeline.

        If that shard has no known leader, return the first node.
        """
        shards = (await self._client.shards(timeout=RECOVERY_S)).shards
        shard = shards[self.injected.total() % len(shards)]
        for node in self._cluster.nodes:
            if node.name == shard.leader_node:
                return node, f"{node.name}, the leader of shard {shard.shard}"
        return self._cluster.nodes[0], self._cluster.nodes[0].name

    def _note_start(self, text: str, *, kind: str) -> None:
        """Count a fault, and add its start to the timeline."""
        self.injected[kind] += 1
        self._verifier.timeline.note("fault", text)

    def _note_end(self, text: str) -> None:
        self._verifier.timeline.note("verifier", text)

    async def _kill(self, node: Node, label: str) -> None:
        self._note_start(f"Killed {label}.", kind="kill")
        node.kill()
        await self._clock.sleep(FAULT_S)
        node.restart()
        self._note_end(f"Restarted {node.name}.")

    async def _freeze(self, node: Node, label: str) -> None:
        self._note_start(f"Froze {label}.", kind="freeze")
        node.pause()
        await self._clock.sleep(FAULT_S)
        node.resume()
        self._note_end(f"Resumed {node.name}.")

    async def _replace(self, node: Node, label: str) -> None:
        async def is_pending() -> bool:
            nodes = (await self._client.nodes(timeout=RECOVERY_S)).nodes
            entries = [entry for entry in nodes if entry.node == node.name]
            return any(entry.state == cluster_pb2.Node.PENDING and not entry.problem for entry in entries)

        self._note_start(f"Wiped {label}.", kind="replacement")
        node.wipe()
        node.restart()
        await until(self._clock, is_pending, self._clock.now() + RECOVERY_S, poll_s=POLL_S)
        await self._client.replace_node(node.name, wait_timeout=RECOVERY_S, timeout=RECOVERY_S)
        self._note_end(f"Replaced {node.name}.")

    async def _kill_all(self, node: Node, label: str) -> None:
        """Restart the whole cluster. Unlike the other faults, this one ignores the chosen victim."""
        self._note_start("Killed all nodes, and restarted them.", kind="full restart")
        for member in self._cluster.nodes:
            member.kill()
        for member in self._cluster.nodes:
            member.restart()

    async def _is_healthy(self) -> bool:
        for node in self._cluster.nodes:
            if node.state == "crashed":
                raise ClusterError(f"{node.name} exited unexpectedly. Its log ends with: {node.log(5)}")
            try:
                if not (await self._client.status(node.endpoint)).ready:
                    return False
            except OstrakaError:
                return False
        return True
