"""A release and today's code agree on requests of every size, from the empty one to the largest that is permitted."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.commands.validation import KEYS_TOGETHER_MAX
from ostraka_server.config.sections import Limits
from ostraka_server.levels import Level
from tests.machine.commands import batch, delete, entry, get, numbered, put, puts, register, scan, txn
from tests.upgrade import releases
from tests.upgrade.replay import replay

LIMITS = Limits()
SMALL = (0, 1, 2)
EVERYTHING = b"\0", b"\0"


def rows(count):
    """Return keys and values of different lengths."""
    return [(b"key %d" % number, b"v" * (number % 3)) for number in range(count)]


def writes():
    """Yield commands that write each number of rows in each way, and commands with each size of key and value."""
    for count in (*SMALL, KEYS_TOGETHER_MAX, KEYS_TOGETHER_MAX + 1):
        yield puts(*rows(count))

    for count in (*SMALL, LIMITS.txn_operations_max):
        members = [put(*row, prev_kv=True) for row in rows(count)]
        yield txn(then=members)
        yield batch(*members)
        yield Command(txns={"txns": [txn(then=[each]).txn for each in members]})

    for size in (*SMALL, LIMITS.key_bytes_max):
        yield put(b"k" * size)
    for size in (*SMALL, LIMITS.value_bytes_max):
        yield put(b"key", b"v" * size)


def log_at(level):
    """Return a log in which each write creates its rows and overwrites them, before they are read and deleted."""
    commands = [register(1)]
    for sequence, write in enumerate(writes(), 1):
        commands += write, numbered(write, 1, sequence, sequence)
        commands.append(txn(then=[get(b"key 1"), scan(b"key 1", b"key 11")]))
        commands.append(delete(*EVERYTHING, prev_kv=sequence % 2 == 0))

    # An entry has a size too.
    entries = [[each] for each in commands] + [[put(*row) for row in rows(count)] for count in (*SMALL, 1000)]
    return [entry(*each, level=level, group_ms=int(level >= Level.LEASES)) for each in entries]


@pytest.mark.broad
def test_a_release_and_todays_code_apply_requests_of_any_size_identically(release):
    """The previous level is included, because the code for it usually takes other paths."""
    levels = [level for level in releases.RELEASED if level <= release.level][-2:]
    logs = [log_at(level) for level in levels]
    for level, log, theirs in zip(levels, logs, release.replay(*logs), strict=True):
        steps = enumerate(zip(replay(log), theirs, strict=True), 1)
        assert [slot for slot, (our, their) in steps if our != their] == [], f"these slots diverge at level {level}"
