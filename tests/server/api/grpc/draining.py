"""Observes how a server drains a connection."""

from tests.rigs.http2_client import NO_ERROR, NUMBER_MAX, PING, Http2Client, message
from tests.server.api.grpc.echo import HOLD, Echo


def pings(client: Http2Client, flags: int = 0) -> list[bytes]:
    """Return the payloads of the pings, or of their acknowledgements, that the client has received."""
    return [each.payload for each in client.frames if (each.kind, each.flags) == (PING, flags)]


async def hold(client: Http2Client, echo: Echo) -> int:
    await client.send_body(stream := client.start(HOLD), message(b"held"))
    await echo.held.acquire()
    return stream


async def expect_first_step(client: Http2Client) -> None:
    """Wait for the GOAWAY that still allows new streams, and for the ping that follows it."""
    await client.until(lambda: client.goaways and client.frames[-1].kind == PING)
    assert [each[:2] for each in client.goaways] == [(NUMBER_MAX, NO_ERROR)]
