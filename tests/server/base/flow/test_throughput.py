"""The simulated write throughput is limited by the disks, and grows with the number of nodes."""

import pytest

from tests.simulation.stack.scenarios.throughput import DISK_BYTES_PER_S, VALUE_BYTES, measure

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


def test_six_nodes_write_almost_twice_as_much_as_three() -> None:
    three, six = measure(3, shards=4), measure(6, shards=4)
    assert three.puts_per_s == pytest.approx(DISK_BYTES_PER_S / VALUE_BYTES, rel=0.15)
    assert (three.replicas_max, six.replicas_max) == (4, 2)
    assert six.puts_per_s > 1.7 * three.puts_per_s
