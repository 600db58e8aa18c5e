"""F1: one kind of two-phase commit message is withheld from one shard, while consensus and all other messages work.

Without this fault, the states between the steps of a transaction last milliseconds, and no cleanup timer fires in them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import refusals
from ostraka_server.calls.call import BETWEEN_NODES, Call
from ostraka_server.machine import reach
from ostraka_server.transactions import asking, resolver
from tests.simulation.faults import Fault
from tests.simulation.stack.cluster import Cluster
from tests.simulation.stack.host import Host
from tests.simulation.stack.injectors.scene import Scene
from tests.simulation.stack.process import Process

KINDS = tuple(sorted(BETWEEN_NODES))

CLEANUP_S = asking.PATIENCE_S + resolver.ORPHANED_S + resolver.ANSWER_S + resolver.FORGET_S + 2 * resolver.LOOK_S
"""The time in which all timers of two-phase commit expire, one after the other."""


@dataclass(eq=False, slots=True)
class Withheld:
    """The requests of one kind to the shard that has `key`, or that shard's replies to them."""

    kind: str
    key: bytes
    replies: bool = False
    held: list[Callable[[], None]] = field(default_factory=list)
    """For each withheld message, the function that delivers it."""


class Withholder:
    """Intercepts two-phase commit requests where they enter the gateway of the shard's leader.

    A request takes this path whether its sender is another node or the same one. The sender of a withheld message gets
    an unknown outcome at its deadline, as it does if a connection loses the message.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rules: list[Withheld] = []
        self._tapped: dict[str, Process] = {}

    def withhold(self, kind: str, key: bytes, *, replies: bool = False) -> Withheld:
        """Withhold these messages until `release`."""
        self._rules.append(rule := Withheld(kind, key, replies))
        for host in self._cluster.nodes:
            self.tap(host)
        return rule

    def release(self, rule: Withheld, *, deliver: bool = True) -> None:
        """Stop withholding. The withheld messages arrive now, or are lost if `deliver` is false."""
        if rule in self._rules:
            self._rules.remove(rule)
            for each in rule.held if deliver else ():
                each()

    def calm(self) -> None:
        """Stop withholding anything."""
        self._rules.clear()

    def tap(self, host: Host) -> None:
        """Intercept the requests of the host's current process. Call this again after a restart."""
        if self._rules and host.serves and host.process is not None and self._tapped.get(host.name) is not host.process:
            self._tapped[host.name] = host.process
            assert host.up.replicas.transactions is not None
            requests = host.up.replicas.transactions._asking
            requests.begin = partial(self._intercept, host, host.process, requests.begin)

    def _intercept(self, host: Host, process: Process, begin: Callable[[Call], None], call: Call) -> None:
        rule = next((each for each in self._rules if process.alive and _matches(each, host, call)), None)
        if rule is None:
            return begin(call)
        clock, timeout_s = process.clock, call.deadline - process.clock.now()

        def hold(deliver: Callable[[], None]) -> None:
            self._cluster.trace.count(Fault.WITHHELD)
            self._cluster.trace.count(f"withheld {call.kind}{' reply' * rule.replies}")
            rule.held.append(partial(process.happen, "withheld", deliver))
            clock.call_at(call.deadline, partial(call.answer, refusals.deadline(surely_not_done=False)))

        def arrive(answer: Callable[[Reply], None]) -> None:
            now = clock.now()
            begin(Call(call.command, call.parsed, now + timeout_s, answer, taken_at=now, forwarded=True))

        def hold_reply(reply: Reply) -> None:
            return hold(partial(call.answer, reply)) if rule in self._rules else call.answer(reply)

        def arrive_late() -> None:
            # A commit never crosses the network under its own ballot, so it cannot outlive its sender's wait (X4).
            if not (call.kind == "commit" and call.is_answered):
                arrive(call.answer)

        return arrive(hold_reply) if rule.replies else hold(arrive_late)


def _matches(rule: Withheld, host: Host, call: Call) -> bool:
    router = host.up.replicas.router
    if call.kind != rule.kind or router is None or (about := reach(rule.kind, call.request)) is None:
        return False
    return router.layout.shard_of(about.start).group == router.layout.shard_of(rule.key).group


class MessageInjectors:
    """Withholds a random kind of message from a random shard for longer than all cleanup timers."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self.withholder = Withholder(scene.cluster)
        self._free_at = 0.0

    def strike(self, random: Random) -> None:
        """Do nothing while an earlier strike lasts, because several together would stop all transactions."""
        timeline = self._scene.timeline
        router = next((host.up.replicas.router for host in self._scene.hosts if host.serves), None)
        if router is None or timeline.now < self._free_at:
            return
        kind = random.choice((*KINDS, "resolve", "resolve"))  # the state after the commit has the most to lose
        shards = router.layout.shards
        rules = [self.withholder.withhold(kind, random.choice(shards).start, replies=random.random() < 0.3)]
        if kind == "outcome" or (kind == "resolve" and random.random() < 0.5):
            rules.append(self._keep_staged(kind, random.choice(shards).start))
        seconds, deliver = CLEANUP_S * random.uniform(1.0, 1.3), random.random() < 0.5
        self._free_at = timeline.now + seconds
        for rule in rules:
            timeline.after(seconds, partial(self.withholder.release, rule, deliver=deliver))

    def _keep_staged(self, kind: str, key: bytes) -> Withheld:
        """A shard asks for an outcome only if a resolve is missing, so these two kinds are also withheld together."""
        return self.withholder.withhold("resolve" if kind == "outcome" else "outcome", key)
