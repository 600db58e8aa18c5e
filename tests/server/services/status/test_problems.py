"""The checks for problems that the simulator cannot produce."""

from types import SimpleNamespace

import pytest

from ostraka_server.base.config import Split
from ostraka_server.services.status.problems import of_certificate, of_shard_sizes, of_shards, of_split_settings

DAY_S = 86_400


@pytest.mark.parametrize(
    ("lifetime_days", "left_days", "expected"),
    [
        (365, 7.1, []),
        (365, 6.9, ["expires in 6 d"]),
        (4, 1.1, []),
        (4, 0.5, ["expires in 12 h"]),
        (4, -1, ["has expired"]),
    ],
)
def test_a_certificate_is_reported_in_its_last_week_or_quarter(lifetime_days, left_days, expected):
    certificates = SimpleNamespace(start=lambda: 0, expiry=lambda: lifetime_days * DAY_S)
    wall = SimpleNamespace(unix_ms=lambda: 1000 * DAY_S * (lifetime_days - left_days))
    problems = list(of_certificate("n1", certificates, wall))
    assert [each.message.split(".")[0].removeprefix("The certificate of n1 ") for each in problems] == expected
    assert all(each.warning for each in problems)


@pytest.mark.parametrize(
    ("shards", "effects"), [(95, []), (96, ["are slow, and stop at 112"]), (112, ["have stopped"])]
)
def test_a_warning_says_that_shards_are_running_out(shards, effects):
    problems = list(of_shards(SimpleNamespace(layout=SimpleNamespace(shards=range(shards)))))
    assert [each.message.split(". ")[1].removeprefix("Automatic splits ") for each in problems] == effects
    assert all(each.warning for each in problems)


@pytest.mark.parametrize(
    ("size", "meant"), [(0, []), (2, ["2GiB"]), (512, ["512MiB"]), (500_000, ["500000KiB"]), (1 << 20, [])]
)
def test_a_tiny_split_threshold_is_reported_with_its_likely_unit(size, meant):
    problems = list(of_split_settings("n1", Split(above_bytes=size)))
    assert [each.message.split('"')[1] for each in problems] == meant
    assert all(each.warning for each in problems)


@pytest.mark.parametrize(
    ("keys", "gib", "state", "excess"),
    [
        (5_000_000, 5, {}, []),
        (5_000_001, 1, {}, ["5,000,000 keys"]),
        (1000, 6, {}, ["5 GiB of data"]),
        (9_000_000, 6, {"above_bytes": 20 << 30}, []),
        (9_000_000, 6, {"is_pinned": True}, []),
        (9_000_000, 6, {"has_foreign_keys": True}, []),
    ],
)
def test_a_shard_is_reported_if_it_is_large_and_should_be_split(keys, gib, state, excess):
    key_range = SimpleNamespace(is_pinned=state.get("is_pinned"))
    hosted = SimpleNamespace(
        has_own_store=True,
        present_bytes=gib << 30,
        store=SimpleNamespace(rows=keys),
        reclaimer=SimpleNamespace(has_foreign_keys=state.get("has_foreign_keys")),
        group=SimpleNamespace(machine=SimpleNamespace(key_range=key_range)),
    )
    problems = list(of_shard_sizes(SimpleNamespace(hosted={3: hosted}), Split(above_bytes=state.get("above_bytes", 0))))
    assert [each.message.split(", so")[0].removeprefix("Shard 3 has more than ") for each in problems] == excess
    assert all(each.warning and "ostraka split --shard 3" in each.message for each in problems)
