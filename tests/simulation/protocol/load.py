"""Clients that send reads, and commands with unique payloads. They never retry a command.

They call any replica that claims to lead, including deposed leaders, and occasionally a random replica.
"""

from collections.abc import Callable, Sequence

from tests.simulation.protocol.driver import Life
from tests.simulation.protocol.host import Host
from tests.simulation.protocol.plan import ProtocolPlan
from tests.simulation.timeline import Timeline

BURSTS = (1, 1, 1, 1, 8)
"""The sizes of bursts. Concurrent commands are pipelined, and lost messages then leave holes in the log."""
MEAN_BURST = sum(BURSTS) / len(BURSTS)


class Load:
    """Generates requests at random times, at the plan's mean rates, until the run ends."""

    def __init__(self, plan: ProtocolPlan, timeline: Timeline, hosts: Sequence[Host]) -> None:
        self._timeline = timeline
        self._hosts = hosts
        self._random = plan.random("load")
        self._commands = 0
        self._repeat(plan.commands_per_s * plan.load, self._write)
        self._repeat(plan.reads_per_s * plan.load, Life.read)
        self._repeat(plan.reads_per_s * plan.load / 2, self._read_at_a_follower)

    def add_periodic_requests(self, every_s: float) -> None:
        """Also send one command and one read every `every_s` seconds, so that progress does not depend on chance."""
        for send_request in (self._write, Life.read):
            life = self._choose_replica()
            if life is not None:
                send_request(life)
        self._timeline.after(every_s, lambda: self.add_periodic_requests(every_s))

    def read_everywhere(self) -> None:
        """Read at every replica. Stale reads are most likely just after a change of leader."""
        for life in [host.life for host in self._hosts if host.life is not None]:
            if life.replica.leads:
                life.read()
            else:
                life.request_read_index()

    def _write(self, life: Life) -> None:
        self._commands += 1
        life.write(b"command %d" % self._commands)

    def _read_at_a_follower(self, _: Life) -> None:
        if (life := self._random.choice(self._hosts).life) is not None:
            life.request_read_index()

    def _repeat(self, rate: float, send_request: Callable[[Life], None]) -> None:
        def once() -> None:
            for _ in range(self._random.choice(BURSTS)):
                life = self._choose_replica()
                if life is not None:
                    send_request(life)
            self._repeat(rate, send_request)

        self._timeline.after(self._random.expovariate(rate / MEAN_BURST), once)

    def _choose_replica(self) -> Life | None:
        up = [host.life for host in self._hosts if host.life is not None]
        leaders = [life for life in up if life.replica.leads]
        use_any = not leaders or self._random.random() < 0.05
        candidates = up if use_any else leaders
        return self._random.choice(candidates) if candidates else None
