"""F1: one kind of two-phase commit message is withheld from one shard, while consensus and all other messages work.

Without this fault, the states between the steps of a transaction last milliseconds, and no cleanup timer fires in them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import BETWEEN_NODES, Call
from ostraka_server.coordination.txn import asking, resolver
from ostraka_server.machine import reach
from tests.simulation.faults import Fault
from tests.simulation.stack.cluster import Cluster
from tests.simulation.stack.host import Host
from tests.simulation.stack.injectors.scene import Scene
from tests.simulation.stack.process import Process

KINDS = tuple(sorted({*BETWEEN_NODES, "abort"}))
"""An abort is a resolve request that names no committed part."""

CLEANUP_S = asking.PATIENCE_S + resolver.ORPHANED_S + resolver.ANSWER_S + resolver.FORGET_S + 2 * resolver.LOOK_S
"""The time in which all timers of two-phase commit expire, one after the other."""


@dataclass(eq=False, slots=True)
class Withheld:
    """The requests of one kind to the shard that has `key`, or that shard's replies to them."""

    kind: str
    key: bytes | None
    """None selects the shard that receives the next such request."""
    replies: bool = False
    held: list[Callable[[], None]] = field(default_factory=list)
    """For each withheld message, the function that delivers it."""
    losses: list[Callable[[], None]] = field(default_factory=list)
    """For each withheld message, the function that loses it."""


class Withholder:
    """Intercepts two-phase commit requests where they enter the gateway of the shard's leader.

    A request takes this path whether its sender is another node or the same one. The sender of a withheld message gets
    an unknown outcome at its deadline, as it does if a connection loses the message.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rules: list[Withheld] = []
        self._tapped: dict[str, Process] = {}

    def withhold(self, kind: str, key: bytes | None, *, replies: bool = False) -> Withheld:
        """Withhold these messages until `release`."""
        self._rules.append(rule := Withheld(kind, key, replies))
        for host in self._cluster.nodes:
            self.tap(host)
        return rule

    def release(self, rule: Withheld, *, deliver: bool = True) -> None:
        """Stop withholding. The withheld messages arrive now, or are lost if `deliver` is false."""
        if rule in self._rules:
            self._rules.remove(rule)
            for each in rule.held if deliver else rule.losses:
                each()

    def calm(self) -> None:
        """Stop withholding anything. The withheld messages are lost."""
        for rule in list(self._rules):
            self.release(rule, deliver=False)

    def tap(self, host: Host) -> None:
        """Intercept the requests of the host's current process. Call this again after a restart."""
        coordinator, process = host.up.serving.transactions if host.serves else None, host.process
        if (
            self._rules
            and coordinator is not None
            and process is not None
            and self._tapped.get(host.name) is not process
        ):
            self._tapped[host.name] = process
            requests = coordinator._asking
            requests.begin = partial(self._intercept, host, process, requests.begin)

    def _intercept(self, host: Host, process: Process, begin: Callable[[Call], None], call: Call) -> None:
        rule = next((each for each in self._rules if process.alive and _matches(each, host, call)), None)
        if rule is None:
            return begin(call)
        clock, timeout_s = process.clock, call.deadline - process.clock.now()

        def hold(deliver: Callable[[], None]) -> None:
            self._cluster.trace.count(Fault.WITHHELD)
            self._cluster.trace.count(f"withheld {rule.kind}{' reply' * rule.replies}")
            rule.held.append(partial(process.happen, "withheld", deliver))
            time_out = partial(call.answer, errors.deadline(surely_not_done=False))
            clock.call_at(call.deadline, time_out)
            # Only a connection can really lose a message, and its sender then times out after PATIENCE_S. A call within
            # one process has no such timer, so it must not keep waiting for longer than that once the fault has ended.
            lose = partial(clock.call_at, clock.now() + asking.PATIENCE_S, time_out)
            rule.losses.append(partial(process.happen, "withheld", lose))

        def arrive(answer: Callable[[Reply], None]) -> None:
            now = clock.now()
            begin(Call(call.command, call.parsed, now + timeout_s, answer, received_at=now, forwarded=True))

        def hold_reply(reply: Reply) -> None:
            return hold(partial(call.answer, reply)) if rule in self._rules else call.respond(reply)

        def arrive_late() -> None:
            # A commit never crosses the network under its own ballot, so it cannot outlive its sender's wait (X4).
            if not (call.kind == "commit" and call.is_done):
                arrive(call.answer)

        return arrive(hold_reply) if rule.replies else hold(arrive_late)


def _matches(rule: Withheld, host: Host, call: Call) -> bool:
    router = host.up.replicas.router
    kind = "abort" if call.kind == "resolve" and not call.request.staged else call.kind
    if kind != rule.kind or router is None or (about := reach(call.kind or "", call.request)) is None:
        return False
    if rule.key is None:
        rule.key = about.start
    return router.layout.shard_of(about.start).group == router.layout.shard_of(rule.key).group


class MessageInjectors:
    """Withholds a random kind of message from one shard for longer than all cleanup timers."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self.withholder = Withholder(scene.cluster)
        self._free_at = 0.0

    def strike(self, random: Random) -> None:
        """Do nothing while an earlier strike lasts, because several together would stop all transactions."""
        timeline = self._scene.timeline
        if timeline.now < self._free_at:
            return
        kinds = [random.choice(KINDS)] if random.random() < 0.8 else []
        # Some kinds matter only while a resolve is missing. For example, no shard asks for an outcome otherwise.
        if kinds in ([], ["outcome"]) or (kinds != ["resolve"] and random.random() < 0.5):
            kinds.append("resolve")
        seconds, deliver = CLEANUP_S * random.uniform(1.0, 1.3), random.random() < 0.5
        self._free_at = timeline.now + seconds
        for kind in kinds:
            rule = self.withholder.withhold(kind, None, replies=random.random() < (0.2 if kind == "resolve" else 0.5))
            timeline.after(seconds, partial(self.withholder.release, rule, deliver=deliver))
