"""The rules for the lifetime and the number of compaction holds."""

from ostraka.v1.backup_pb2 import HoldRequest
from ostraka.v1.common_pb2 import TOO_LARGE
from ostraka_server.replica.shard.checkpoint.holds import HOLD_MAX_S, HOLD_TTL_S, HOLDS_MAX, Holds
from tests.rigs.clocks import VirtualClock, virtual_time

CURRENT = 100


async def renew_for(seconds: float, holds: Holds, clock: VirtualClock, revision: int) -> None:
    end = clock.now() + seconds
    while clock.now() <= end:
        await clock.sleep(HOLD_TTL_S - 1)
        assert holds.update(HoldRequest(hold=1, revision=revision), CURRENT) is None


@virtual_time
async def test_the_oldest_hold_counts_until_it_is_released_or_expires(clock: VirtualClock) -> None:
    holds = Holds(clock)
    for name, revision in enumerate((10, 20, 0, CURRENT + 1)):
        holds.update(HoldRequest(hold=name, revision=revision), CURRENT)
    assert holds.oldest() == 10
    holds.update(HoldRequest(hold=0, release=True), CURRENT)
    assert holds.oldest() == 20
    holds.update(HoldRequest(hold=1, release=True), CURRENT)
    await clock.sleep(HOLD_TTL_S - 1)
    assert (len(holds), holds.oldest()) == (2, CURRENT)
    await clock.sleep(1)
    assert (len(holds), holds.oldest()) == (0, None)


@virtual_time
async def test_a_hold_that_stays_too_long_has_no_effect_until_it_moves(clock: VirtualClock) -> None:
    holds = Holds(clock)
    await renew_for(HOLD_MAX_S - HOLD_TTL_S, holds, clock, 10)
    assert holds.oldest() == 10
    await renew_for(3 * HOLD_TTL_S, holds, clock, 10)
    assert holds.oldest() is None
    holds.update(HoldRequest(hold=1, revision=11), CURRENT)
    assert holds.oldest() == 11


@virtual_time
async def test_the_time_for_which_a_shard_is_idle_does_not_count(clock: VirtualClock) -> None:
    holds = Holds(clock)
    await renew_for(HOLD_MAX_S + 3 * HOLD_TTL_S, holds, clock, CURRENT)
    holds.update(HoldRequest(hold=1, revision=CURRENT), CURRENT + 1)
    assert holds.oldest() == CURRENT


@virtual_time
async def test_a_full_table_rejects_only_new_holds(clock: VirtualClock) -> None:
    holds = Holds(clock)
    assert not any(holds.update(HoldRequest(hold=name), CURRENT) for name in range(HOLDS_MAX))
    rejection = holds.update(HoldRequest(hold=HOLDS_MAX, revision=1), CURRENT)
    assert rejection is not None and rejection.error.detail.reason == TOO_LARGE
    assert holds.update(HoldRequest(hold=0), CURRENT) is None
    assert holds.oldest() == CURRENT
    await clock.sleep(HOLD_TTL_S)
    assert holds.update(HoldRequest(hold=HOLDS_MAX), CURRENT) is None
