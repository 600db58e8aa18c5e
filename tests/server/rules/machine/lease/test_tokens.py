"""Fencing tokens are small in new clusters, keep increasing in upgraded ones, and can be raised to a floor."""

from itertools import count

import pytest

from ostraka.v1.common_pb2 import INVALID
from ostraka.v1.exchange_pb2 import Command
from ostraka_cli.transfer.token_floor import legacy_floor
from ostraka_server.base.levels import Level
from ostraka_server.rules.machine import Machine
from tests.server.rules.machine.bases import DictBase, apply, flush
from tests.server.rules.machine.commands import entry

START_OF_2026_MS = 1_767_225_600_000
NOW_MS = START_OF_2026_MS + 360 * 86_400_000
OWNERS = count(1)


def shard(level, wall_ms=NOW_MS):
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(level=level, wall_ms=wall_ms))
    return machine, base


def next_token(machine):
    owner = next(OWNERS)
    apply(machine, entry(Command(acquire={"name": b"door", "owner": owner, "ttl_ms": 1000})))
    token = machine.lessor.locks.token(b"door")
    apply(machine, entry(Command(release={"name": b"door", "owner": owner})))
    return token


def floor(value):
    return entry(Command(token_floor={"name": b"door", "floor": value}))


@pytest.mark.parametrize("wall_ms", [0, NOW_MS, START_OF_2026_MS + 250 * 365 * 86_400_000, 2**63])
def test_the_tokens_of_a_new_cluster_are_exact_as_doubles(wall_ms):
    machine, _ = shard(Level.TOKEN_BASE, wall_ms)
    assert 0 < next_token(machine) < next_token(machine) < 2**53


def test_a_cluster_that_is_formed_later_has_higher_tokens():
    earlier, later = (shard(Level.TOKEN_BASE, NOW_MS + ms)[0] for ms in (0, 1))
    assert max(next_token(earlier) for _ in range(100)) < next_token(later)


def test_the_tokens_of_an_upgraded_cluster_continue_from_their_values():
    machine, _ = shard(Level.LEASES)
    before = next_token(machine)
    apply(machine, entry(level=Level.TOKEN_BASE, wall_ms=NOW_MS + 10**9))
    assert 2**53 < before == next_token(machine) - 2
    assert before + 2**43 < legacy_floor(NOW_MS)


@pytest.mark.parametrize("formed_at", [Level.LEASES, Level.TOKEN_BASE])
def test_a_floor_raises_tokens_never_lowers_them_and_survives_a_restart(formed_at):
    machine, base = shard(formed_at)
    apply(machine, entry(level=Level.TOKEN_BASE))
    flush(machine, base)
    apply(machine, floor(2**62))
    apply(machine, floor(5))
    flush(machine, base)
    assert next_token(Machine(base, base.state)) == next_token(machine) == 2**62 + 1


def test_the_base_is_part_of_the_digest():
    machines = [shard(Level.TOKEN_BASE)[0] for _ in range(2)]
    for offset, machine in enumerate(machines):
        apply(machine, floor(2**60 + offset))
    assert machines[0].digest != machines[1].digest


def test_a_floor_that_leaves_no_room_for_tokens_is_rejected():
    machine, _ = shard(Level.TOKEN_BASE)
    assert apply(machine, floor(2**63))[0].reason == INVALID
    assert next_token(machine) < 2**53
