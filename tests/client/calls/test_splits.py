"""The errors of `Client.split` say truthfully whether the shard may have been split."""

from unittest.mock import patch

import pytest

from ostraka import errors
from ostraka._client.base import core_of
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of


@virtual_time
async def test_a_split_stays_unknown_if_its_retry_is_definitely_not_applied(clock: VirtualClock) -> None:
    refused = errors.ConnectionLost("connection refused")
    attempts = [errors.OutcomeUnknown("the leader was deposed"), refused, refused]
    async with client_of(FakeCluster(), clock) as client:
        with (
            patch.object(core_of(client).caller, "call_any", side_effect=attempts),
            pytest.raises(errors.OutcomeUnknown, match="connection refused"),
        ):
            await client.split("m")
