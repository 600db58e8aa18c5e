"""A page of leases is in order, and its cost does not depend on the number of leases."""

from itertools import islice
from random import Random

import pytest

from ostraka_server.rules.machine.lease.leases import Leases


class CountedId(int):
    """A lease id that counts how often such ids are compared."""

    comparisons = 0

    def __lt__(self, other: int) -> bool:
        CountedId.comparisons += 1
        return int(self) < int(other)


@pytest.mark.deep
def test_a_page_compares_only_a_few_ids() -> None:
    leases, ids = Leases(lambda _: False, {}), Random(0).sample(range(1, 1 << 62), 5000)
    for each in ids:
        leases.grant(CountedId(each), 1000)
    ids.sort()
    CountedId.comparisons = 0
    assert [lease.id for lease in islice(leases.after(ids[2500]), 10)] == ids[2501:2511]
    assert 0 < CountedId.comparisons < 50


def test_the_order_omits_ended_leases_and_survives_a_checkpoint() -> None:
    leases, loaded = Leases(lambda _: False, {}), Leases(lambda _: False, {})
    granted = [leases.grant(each, 1000) for each in (7, (1 << 64) - 1, 3, 5)]
    leases.end(granted[0])
    loaded.load({name: data for name, data in leases.changed().items() if data is not None})
    for table in (leases, loaded):
        assert [lease.id for lease in table.after(3)] == [5, (1 << 64) - 1]
        assert list(table.after((1 << 64) - 1)) == []
