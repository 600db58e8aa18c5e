"""A rate limiter that any number of processes can share. It allows each user a number of requests per time window.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one.
"""

import asyncio
from datetime import timedelta

from ostraka.aio import Client

LIMIT = 5
WINDOW = timedelta(minutes=1)


async def allow(client: Client, user: str) -> bool:
    """Count a request, and return whether it is within the limit.

    The user's first request creates the counter and starts the window. Later requests do not extend it.
    """
    return await client.increment(f"rate/{user}", ttl=WINDOW) <= LIMIT


async def main() -> None:
    """Send eight concurrent requests for one user, and one request for another."""
    async with Client.from_env() as client:
        await client.delete(prefix="rate/")
        for user, requests in (("ada", 8), ("grace", 1)):
            allowed = await asyncio.gather(*(allow(client, user) for _ in range(requests)))
            print(f"{user}: {sum(allowed)} of {requests} requests allowed")
        print(f"ada can try again in {await client.ttl('rate/ada'):.0f} seconds")


if __name__ == "__main__":
    asyncio.run(main())
