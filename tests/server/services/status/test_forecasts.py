"""The warnings about memory, tokens and disks."""

from types import SimpleNamespace

import pytest

from ostraka.v1.access_pb2 import ACCESS_AUDIT, ACCESS_ON, Token, User
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.status.forecasts import DAY_S, HOUR_S, DiskTrend, TokenExpiry, of_memory

GiB = 1 << 30


@pytest.mark.parametrize(("memory_bytes", "expected"), [(GiB // 2, ["n1 is limited to 512 MiB of memory"]), (GiB, [])])
def test_memory_below_the_documented_minimum_is_reported(memory_bytes, expected):
    assert [each.message.split(",")[0] for each in of_memory("n1", memory_bytes)] == expected


@pytest.mark.parametrize(
    ("mode", "ttl_days", "age_days", "expected"),
    [
        (ACCESS_ON, 90, 82, []),
        (ACCESS_ON, 90, 85, ["An access token expires in 5 d"]),
        (ACCESS_ON, 90, 91, []),
        (ACCESS_ON, 0.5, 0.49, []),
        (ACCESS_AUDIT, 90, 85, []),
    ],
)
def test_a_token_is_reported_in_its_last_week(mode, ttl_days, age_days, expected):
    tokens = [Token(created_unix_ms=1), Token(created_unix_ms=0, expires_unix_ms=int(1000 * DAY_S * ttl_days))]
    access = SimpleNamespace(policy=Policy(mode=mode, users={"shop": User(name="shop", tokens=tokens)}))
    check = TokenExpiry(access, SimpleNamespace(unix_ms=lambda: 1000 * DAY_S * age_days))
    assert [each.message.split(".")[0] for each in check()] == expected

    access.policy = Policy(mode=mode)
    assert list(check()) == []


@pytest.mark.parametrize(
    ("free_gib", "expected"),
    [
        ([50] * 8, []),
        ([50, 49, 48, 47, 46, 45], []),
        ([50, 45, 40], []),
        ([50, 45, 40, 35, 30, 26], ["At the rate of the last hours, the disk of n1 will be full in 5 h"]),
        ([90, 90, 90, 20, 20, 20], []),
        ([50, 45, 40, 35, 30, 500], []),
        ([1.5], ["The disk of n1 is nearly full: 1,536 MiB are free, and new data is rejected below 1,024 MiB"]),
        ([20, 15, 10, 5, 0.5], []),
    ],
    ids=["steady", "slow", "too early", "filling", "one import", "enlarged", "low", "full"],
)
def test_a_disk_is_reported_before_it_is_full(free_gib, expected):
    reserve = SimpleNamespace(free_bytes=0, needed_bytes=GiB, history_bytes=0)
    clock = SimpleNamespace(time=0, now=lambda: clock.time)
    check, found = DiskTrend("n1", reserve, clock), []
    for free in free_gib:
        for share in 0.9, 1:  # A checkpoint takes some space for a moment.
            reserve.free_bytes = int(free * share * GiB)
            found = list(check())
        clock.time += HOUR_S
    assert [each.message.split(". ")[0] for each in found] == expected
