"""The boundaries that divide a restored cut into shards of similar size."""

import pytest

from ostraka.backup import _restore_boundaries as restore_boundaries
from ostraka_server.routing.gateway import routing


@pytest.mark.parametrize(
    ("sizes", "shards", "expected"),
    [
        ([10] * 8, 1, []),
        ([10] * 8, 4, [2, 4, 6]),
        ([30, 10, 10, 10], 2, [1]),
        ([10, 10, 10], 128, [1, 2]),
        ([1000, 10, 10], 4, [1]),
        ([10, 10, 1000], 4, []),
        ([], 4, []),
    ],
)
def test_rows_are_divided_by_size_into_parts_that_are_not_empty(
    sizes: list[int], shards: int, expected: list[int]
) -> None:
    rows = [(bytes([number]), bytes(size - 1), 2, 2, 1, 0) for number, size in enumerate(sizes)]
    assert restore_boundaries.even_boundaries(rows, sum(sizes), shards) == [bytes([each]) for each in expected]


def test_the_client_knows_the_servers_limit() -> None:
    assert restore_boundaries.SHARDS_MAX == routing.SHARDS_MAX
