"""The size of a bulk transfer follows the round trip and the bandwidth."""

import pytest

from ostraka._protocol.transfer_size import GROWTH_MAX, TransferSize, batch_target_s, window_target_s

MB = 1e6


def send_batches(batch: TransferSize, round_trip_s: float, bytes_per_s: float) -> list[float]:
    sizes = []
    for _ in range(8):
        batch.record(batch.size, round_trip_s + batch.size / bytes_per_s, batch_target_s(round_trip_s))
        sizes.append(batch.size)
    return sizes


def test_batches_follow_the_bandwidth_without_overshooting() -> None:
    batch = TransferSize(MB, 16 * MB)

    assert max(send_batches(batch, 0.1, 10 * MB)) == pytest.approx(4 * MB, rel=0.01)
    assert send_batches(batch, 0.1, 5 * MB)[-1] == pytest.approx(2 * MB, rel=0.01)
    assert send_batches(batch, 0.1, 1000 * MB)[-1] == 16 * MB


@pytest.mark.parametrize(("round_trip_s", "bytes_per_s"), [(0, float("inf")), (0.002, 1000 * MB), (0.04, 5 * MB)])
def test_batches_do_not_grow_on_a_nearby_or_slow_cluster(round_trip_s: float, bytes_per_s: float) -> None:
    assert set(send_batches(TransferSize(MB, 16 * MB), round_trip_s, bytes_per_s)) == {MB}


def test_a_window_holds_a_round_trip_and_100_ms() -> None:
    window = TransferSize(MB / 4, 16 * MB)
    for _ in range(8):
        window.record(window.size, max(0.12, window.size / (10 * MB)), window_target_s(0.12))

    assert window.size == pytest.approx(2.2 * MB)


def test_quick_requests_that_do_not_fill_the_size_leave_it_unchanged() -> None:
    batch = TransferSize(1, 100)
    for amount in (1, 1, 1, 0.1):
        batch.record(amount, 0.0, 0.5)

    assert batch.size == GROWTH_MAX
