"""Leases and locks reject invalid arguments before anything is sent."""

import asyncio
import math
from typing import Any

import pytest

from ostraka.aio import Client


@pytest.mark.parametrize(
    ("arguments", "error", "why"),
    [
        ({"ttl": "5s"}, TypeError, "ttl must be a number of seconds or a timedelta; got '5s'"),
        ({"ttl": True}, TypeError, "got True"),
        ({"ttl": 0}, ValueError, "^ttl must be between 0.1 seconds and 366 days; got 0$"),
        ({"ttl": math.nan}, ValueError, "got nan"),
        ({"ttl": 1, "lease": 1}, ValueError, "either ttl or lease, not both"),
        ({"lease": "x"}, TypeError, "or its id; got 'x'"),
        ({"fence": "door"}, TypeError, "fence must be a held lock or"),
        ({"fence": ["door"]}, TypeError, r"got \['door'\]"),
        ({"fence": []}, ValueError, "fence is empty"),
    ],
)
def test_invalid_lease_and_fence_arguments_of_a_put_are_rejected(
    arguments: Any, error: type[Exception], why: str
) -> None:
    with pytest.raises(error, match=why):
        asyncio.run(Client("127.0.0.1:1").put("k", "v", **arguments))


def test_invalid_lock_arguments_are_rejected() -> None:
    client = Client("127.0.0.1:1")
    with pytest.raises(TypeError, match="timeout must be a number of seconds or a timedelta; got '5s'"):
        client.lock("door", "5s")
    with pytest.raises(ValueError, match="the name of a lock must not be empty"):
        client.lock("")
    with pytest.raises(ValueError, match="blocking_timeout must be a number"):
        asyncio.run(client.lock("door").acquire(blocking_timeout=math.nan))
    with pytest.raises(ValueError, match="additional_time must be 0 or more seconds; got -1"):
        asyncio.run(client.lock("door").extend(-1))
