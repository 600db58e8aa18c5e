"""Each instance of a problem has its own start and end, and their number in the head row is bounded."""

from collections.abc import Iterable
from itertools import count
from types import SimpleNamespace
from typing import Any

from ostraka_server.services.events.problems import CLUSTER, QUOTAS_TRACKED_MAX, Problems, tracked_quotas
from ostraka_server.services.quotas.gate import Exceeded
from ostraka_server.services.status.problems import Finding, ProblemMonitor
from ostraka_server.wire.events_pb2 import EventHead, SubjectState


class Log:
    """The states of the log, which accepts every change at once."""

    def __init__(self) -> None:
        self.known: dict[str, SubjectState] = {}

    def observe(self, found: Iterable[Finding]) -> list[str]:
        problems, before = Problems(CLUSTER, found, self.known), {k: each.value for k, each in self.known.items()}
        states = problems.states()
        changed = {subject: value for subject, value in states.items() if value != before.get(subject)}
        messages = [each.event.message for each in problems.changes(changed, lambda _: 5000)]
        self.known = {name: SubjectState(subject=name, value=value) for name, value in states.items() if value}
        return messages

    def observe_quotas(self, prefixes: Iterable[bytes]) -> list[str]:
        return self.observe(tracked_quotas([Exceeded(each, 0, 0) for each in prefixes], self.known))


def test_thousands_of_quotas_keep_the_head_small_and_displace_no_recorded_one() -> None:
    log, many = Log(), [b"a" * 500 + b"%04d" % number for number in range(2000)]
    assert len(log.observe_quotas([b"z/"])) == 1
    started = log.observe_quotas([*many, b"z/"])
    assert len(started) == QUOTAS_TRACKED_MAX and not any("ended" in each for each in started)
    assert started[-1].startswith("More prefixes")
    assert EventHead(states=log.known.values()).ByteSize() < 16 << 10
    assert log.observe_quotas(many) == ['A problem has ended after 5 s: the prefix "z/" had reached its quota.']
    assert len(log.observe_quotas(many)) == 1  # Another quota takes the free place.
    assert len(log.observe_quotas([])) == QUOTAS_TRACKED_MAX + 1 and not log.known


def test_each_limit_has_its_own_start_and_end() -> None:
    clock: Any = SimpleNamespace(now=lambda: 0.0)
    log, monitor = Log(), ProblemMonitor("n1", clock)
    for setting in ("rpcs_max", "watches_max"):
        monitor.watch_limit(setting, "clients", count(1).__next__)
        (message,) = log.observe(monitor.current())
        assert setting in message
    assert log.observe(monitor.current()[1:]) == [
        "A problem has ended after 5 s: n1 rejected clients at limits.rpcs_max."
    ]
