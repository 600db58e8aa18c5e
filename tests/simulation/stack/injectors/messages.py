"""F1: one kind of two-phase commit message is withheld from one shard, while consensus and all other messages work.

Without this fault, the states between the steps of a transaction last milliseconds, and no cleanup timer fires in them.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.coordination.txn import resolver
from ostraka_server.routing.gateway.executor import Submit
from ostraka_server.rules.commands.table import COMMIT, RESOLVE, SPECS
from tests.simulation.faults import Fault
from tests.simulation.stack.injectors.context import Scene
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.process import Process

KINDS = tuple(sorted({"abort", *(name for name, spec in SPECS.items() if spec.internal)}))
"""An abort is a resolve request that names no committed part."""

LOST_AFTER_S = 2.0
"""The sender of a lost message gets an unknown outcome after this time, as it does when its connection breaks."""

CLEANUP_S = LOST_AFTER_S + resolver.ORPHANED_S + resolver.TIMEOUT_S + resolver.FORGET_S + 2 * resolver.SCAN_INTERVAL_S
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


class _Released(Call):
    """A request that has passed the withholder, and must not be intercepted again."""


class Withholder:
    """Intercepts two-phase commit requests just before the shard's leader executes them.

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
        if self._rules and host.serves and self._tapped.get(host.label) is not host.process:
            self._tapped[host.label], gateway = host.process, host.up.gateway
            gateway._execute = partial(self._intercept, host, host.process, gateway._execute)

    def _intercept(self, host: Host, process: Process, execute: Submit, group: Group, call: Call) -> None:
        rule = next((each for each in self._rules if process.alive and _matches(each, host, call)), None)
        if rule is None or isinstance(call, _Released):
            return execute(group, call)
        begin = host.up.gateway.begin
        clock, timeout_s = process.clock, call.deadline - process.clock.now()

        def hold(deliver: Callable[[], None]) -> None:
            self._cluster.trace.count(Fault.WITHHELD)
            self._cluster.trace.count(f"withheld {rule.kind}{' reply' * rule.replies}")
            rule.held.append(partial(process.happen, "withheld", deliver))
            time_out = partial(call.respond, errors.deadline(surely_not_done=False))
            clock.call_at(call.deadline, time_out)
            lose = partial(clock.call_at, clock.now() + LOST_AFTER_S, time_out)
            rule.losses.append(partial(process.happen, "withheld", lose))

        def arrive(respond: Callable[[Reply], None]) -> None:
            now = clock.now()
            begin(_Released(call.command, call.parsed, now + timeout_s, respond, received_at=now, forwarded=True))

        def hold_reply(reply: Reply) -> None:
            return hold(partial(call.respond, reply)) if rule in self._rules else call.respond(reply)

        def arrive_late() -> None:
            # A commit never crosses the network under its own ballot, so it cannot outlive its sender's wait (X4).
            if not (call.spec is COMMIT and call.is_done):
                arrive(call.respond)

        return arrive(hold_reply) if rule.replies else hold(arrive_late)


def _matches(rule: Withheld, host: Host, call: Call) -> bool:
    layout = host.up.gateway.backend.shards.table.layout
    kind = "abort" if call.spec is RESOLVE and not call.parsed.resolve.staged else call.spec.name
    if kind != rule.kind or (bounds := call.bounds) is None:
        return False
    if rule.key is None:
        rule.key = bounds.start
    return layout.shard_of(bounds.start).group == layout.shard_of(rule.key).group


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
