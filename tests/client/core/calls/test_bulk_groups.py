"""A bulk write whose keys are written in groups reports the failure of a group, whatever its class."""

from operator import itemgetter
from unittest.mock import Mock

import pytest

from ostraka._core.calls.bulk import BulkWrite, WindowSize
from tests.rigs.clocks import virtual_time


@virtual_time
async def test_an_exception_that_is_no_error_of_the_sdk_is_raised_with_the_count_of_the_other_groups(clock):
    async def delete_group(keys):
        if b"a1" in keys:
            raise LookupError
        return len(keys)

    shard_of = itemgetter(0)
    bulk = BulkWrite(Mock(), "deleted", WindowSize(), Mock(clock=clock), write_group=delete_group, shard_of=shard_of)
    with pytest.raises(LookupError, match="deleted at least 3 of its keys"), bulk:
        await bulk.write([b"a1", b"a2", b"z1", b"z2", b"z3"])
