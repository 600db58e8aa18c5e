"""The digest is equal for equal states, and differs as soon as an entry has had a different effect."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import GrantRequest, RevokeRequest
from ostraka.v1.lock_pb2 import AcquireRequest, ReleaseRequest
from ostraka_server.base.levels import Level
from ostraka_server.base.values import Row
from ostraka_server.rules.machine import Machine, sessions
from ostraka_server.rules.machine.mvcc.cache import RowCache
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import close, delete, entry, numbered, put, puts, register


def after(*entries: list[Command | bytes]) -> bytes:
    machine = empty()
    for commands in entries:
        apply(machine, entry(*commands))
    return machine.digest


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ([[put(b"a", b"1")]], [[put(b"a", b"2")]]),
        ([[put(b"ab", b"c")]], [[put(b"a", b"bc")]]),
        ([[put(b"a"), put(b"b")]], [[put(b"a")], [put(b"b")]]),
        ([[put(b"a"), put(b"b")]], [[put(b"b"), put(b"a")]]),
        ([[put(b"a"), delete(b"a")]], [[put(b"a"), delete(b"b")]]),
        ([[put(b"a")]], [[put(b"a"), b"\xff"]]),
        ([[puts((b"a", b"1"), (b"b", b"2"))]], [[puts((b"a", b"1"), (b"b", b"3"))]]),
        ([[puts((b"a", b"1"), (b"b", b"2"))]], [[puts((b"a", b"1b"), (b"", b"2"))]]),
        ([[puts((b"a", b"1"), (b"b", b"2"))]], [[puts((b"b", b"2"), (b"a", b"1"))]]),
    ],
)
def test_different_effects_give_different_digests(
    left: list[list[Command | bytes]], right: list[list[Command | bytes]]
) -> None:
    assert after(*left) != after(*right)


def grant(ttl_ms: int) -> Command:
    return Command(grant=GrantRequest(lease=1, ttl_ms=ttl_ms))


def acquire(owner: int) -> Command:
    return Command(acquire=AcquireRequest(name=b"door", owner=owner, ttl_ms=1000))


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ([grant(1000)], [grant(2000)]),
        ([grant(1000)], [grant(1000), Command(revoke=RevokeRequest(lease=1))]),
        ([acquire(1)], [acquire(2)]),
        ([acquire(1), acquire(2)], [acquire(1), acquire(3)]),
        ([acquire(1)], [acquire(1), Command(release=ReleaseRequest(name=b"door", owner=1))]),
        ([register(1)], [register(2)]),
        ([register(1)], [register(1), close(1)]),
        ([register(1), numbered(put(b"a"), 1, 1)], [register(1), numbered(put(b"a"), 1, 2)]),
    ],
)
def test_different_leases_locks_and_sessions_give_different_digests(left: list[Command], right: list[Command]) -> None:
    machines = [empty(), empty()]
    for machine, commands in zip(machines, (left, right), strict=True):
        apply(machine, entry(level=Level.LEASES))
        apply(machine, entry(*commands, level=Level.LEASES))
    assert machines[0].digest != machines[1].digest


def test_session_eviction_changes_the_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    def digest(sessions_max: int) -> bytes:
        monkeypatch.setattr(sessions, "SESSIONS_MAX", sessions_max)
        return after([register(1)], [register(2)])

    assert digest(1) != digest(2) == digest(3)


@pytest.mark.parametrize("command", [put(b"a", b"new"), puts((b"a", b"new")), delete(b"a"), delete(b"a", b"b")])
@pytest.mark.parametrize("damage", ["row lost", "older row"])
def test_same_entry_on_different_stores_gives_different_digests(command: Command, damage: str) -> None:
    """The digest covers the effects, not only the requests."""
    digests = []
    for damaged in (False, True):
        base = DictBase()
        machine = Machine(base, base.state, cache=RowCache(0))
        apply(machine, entry(put(b"a", b"1"), put(b"a", b"2")))
        flush(machine, base)
        if damaged and damage == "row lost":
            base.rows.clear()
        elif damaged:
            base.rows[b"a"] = Row(b"a", b"1", 2, 2, 1)
        apply(machine, entry(command))
        digests.append(machine.digest)
    assert digests[0] != digests[1]
