"""Small runs that the witness checker must accept, and others that it must reject."""

from ostraka.checking import Outcome
from tests.client.checking.witness.stores import Run, Seen
from tests.rigs.witness import Answer, Changed, Decided, Get, Put, Request, Row

ONE, TWO, THREE = Put(b"k", b"1"), Put(b"k", b"2"), Put(b"k", b"3")
FIRST, SECOND = Row(b"k", b"1", 2, 2, 1), Row(b"k", b"2", 2, 3, 2)
READ = Get(b"k")


def ok(
    call: float, returned: float, request: Request, answer: Answer, *, stale: bool = False, at: int | None = None
) -> Seen:
    return Seen(1, call, returned, Outcome.OK, request, answer, stale, at)


def put(call: float, returned: float, request: Put, revision: int) -> Seen:
    return ok(call, returned, request, Changed(revision))


def unknown(call: float, request: Request) -> Seen:
    return Seen(2, call, None, Outcome.UNKNOWN, request)


def failed(call: float, returned: float, request: Request) -> Seen:
    return Seen(2, call, returned, Outcome.FAILED, request)


def run(*seen: Seen, order: str | None = None) -> Run:
    """Build a run whose log has the calls with the indexes in `order`. By default, it has all writes in call order."""
    writes = [number for number, each in enumerate(seen) if each.request != READ]
    numbers = writes if order is None else list(map(int, order))
    return Run(list(seen), [Decided(seen[number].request, number) for number in numbers])


GOOD: dict[str, Run] = {
    "nothing at all": run(),
    "a read of the last write": run(put(0, 1, ONE, 2), ok(2, 3, READ, FIRST)),
    "a read concurrent with a write sees the old state": run(put(0, 5, ONE, 2), ok(1, 2, READ, None)),
    "a read concurrent with a write sees the new state": run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST)),
    "concurrent writes in either order": run(put(0, 5, ONE, 3), put(0, 5, TWO, 2), order="10"),
    "times that touch overlap": run(put(0, 1, ONE, 3), put(1, 2, TWO, 2), order="10"),
    "an unknown write that never took effect": run(unknown(0, ONE), ok(1, 2, READ, None), order=""),
    "an unknown write that took effect late": run(unknown(0, ONE), put(1, 2, TWO, 2), order="10"),
    "a failed write that is not visible": run(failed(0, 1, ONE), ok(2, 3, READ, None), order=""),
    "a stale read": run(put(0, 1, ONE, 2), ok(2, 3, READ, None, stale=True)),
    "a command of an unobserved client": Run([put(0, 1, TWO, 3)], [Decided(ONE), Decided(TWO, 0)]),
    "a read with a reported position": run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST, at=1)),
}


BAD: dict[str, tuple[Run, str]] = {
    "a lost write": (run(put(0, 1, ONE, 2), order=""), "acknowledged but is not in the store's log"),
    "a failed write that took effect": (run(failed(0, 1, ONE)), "was reported as failed"),
    "a write that took effect twice": (run(put(0, 1, ONE, 2), order="00"), "took effect twice, at positions 1 and 2"),
    "an unknown write that took effect twice": (run(unknown(0, ONE), order="00"), "took effect twice"),
    "a logged request that differs from the one sent": (
        Run([put(0, 1, ONE, 2)], [Decided(TWO, 0)]),
        "a different write than the client sent: Put(key=b'k', value=b'2'",
    ),
    "a wrong result": (
        run(put(0, 1, ONE, 3)),
        "replaying the store's log gives Changed(revision=2, prev=None) at position 1",
    ),
    "writes in an order against real time": (
        run(put(0, 1, ONE, 3), put(2, 3, TWO, 2), order="10"),
        "is at position 1 of the store's log, but a client had observed position 2 before the write started",
    ),
    "a write decided before it was called": (
        run(ok(0, 1, READ, FIRST), put(2, 3, ONE, 2)),
        "is at position 1 of the store's log, but a client had observed position 1 before the write started",
    ),
    "a stale linearizable read": (
        run(put(0, 1, ONE, 2), ok(2, 3, READ, None)),
        "at log position 1 the read returns Row(",
    ),
    "a read of a value that never existed": (run(ok(0, 1, READ, FIRST)), "at log position 0 the read returns None"),
    "non-monotonic reads": (
        run(put(0, 9, ONE, 2), ok(1, 2, READ, FIRST), ok(3, 4, READ, None)),
        "the read's result was last correct at log position 0",
    ),
    "a stale read from the future": (
        run(ok(0, 1, READ, SECOND, stale=True), put(2, 3, ONE, 2), put(4, 5, TWO, 3)),
        "is at position 1 of the store's log, but a client had observed position 2 before the write started",
    ),
    "a read with a reported position that is too low": (
        run(put(0, 1, ONE, 2), ok(2, 3, READ, None, at=0)),
        "(reportedly served at log position 0): at log position 0 the read returns None, "
        "a client had observed log position 1 before the read started",
    ),
    "a read with a reported position that has another result": (
        run(put(0, 5, ONE, 2), ok(1, 2, READ, FIRST, at=0)),
        "(reportedly served at log position 0): at log position 0 the read returns None",
    ),
    "a read with a reported position that does not exist": (
        run(ok(0, 1, READ, None, at=7)),
        "(reportedly served at log position 7)",
    ),
}
