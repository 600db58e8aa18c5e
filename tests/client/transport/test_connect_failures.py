"""Tests how the transport describes failed connections, and how often it repeats a failed TLS handshake."""

import asyncio

import pytest

from ostraka.tls import Tls, why_not_connected
from ostraka.transport import TransportError
from ostraka.transport import grpc as grpc_transport
from ostraka.transport.connect_failures import HANDSHAKE_PAUSE_MAX_S, REMEMBERED_S, ConnectFailures
from tests.client.transport.test_reaching_nodes import SetClock, started

FAILED = "failed to connect to all addresses; last error: "
REFUSED = "Failed to connect to remote host: connect: Connection refused (111)"
CLOSED_V4 = f"{FAILED}UNAVAILABLE: ipv4:127.0.0.1:7401: Socket closed"
REFUSED_V4 = f"{FAILED}UNKNOWN: ipv4:127.0.0.1:7401: {REFUSED}"
REFUSED_V6 = f"{FAILED}UNKNOWN: ipv6:%5B::1%5D:7401: {REFUSED}"
HANDSHAKE_V4 = (
    f"{FAILED}UNKNOWN: ipv4:127.0.0.1:7401: Ssl handshake failed (TSI_PROTOCOL_FAILURE): WRONG_VERSION_NUMBER"
)
OTHER_NAME_V4 = f"{FAILED}UNKNOWN: ipv4:127.0.0.1:7401: Peer name db9 is not in peer certificate"


@pytest.mark.parametrize("reached", [CLOSED_V4, HANDSHAKE_V4, OTHER_NAME_V4])
def test_an_ip_address_without_a_listener_does_not_hide_the_error_of_the_node(reached):
    failures = ConnectFailures()
    assert failures.record(REFUSED_V6, 0) == REFUSED_V6
    assert failures.record(reached, 1) == reached
    assert failures.record(REFUSED_V6, 2) == reached
    assert failures.record("Deadline Exceeded", 2) == "Deadline Exceeded"


def test_the_error_of_a_node_is_forgotten_when_it_stops_or_moves():
    stopped, moved = ConnectFailures(), ConnectFailures()
    for failures in (stopped, moved):
        failures.record(CLOSED_V4, 0)
    assert stopped.record(REFUSED_V4, 1) == REFUSED_V4
    assert stopped.record(REFUSED_V6, 1) == REFUSED_V6
    assert moved.record(REFUSED_V6, REMEMBERED_S) == REFUSED_V6


@pytest.mark.parametrize("ending", ["recvmsg:Connection reset by peer", "sendmsg: Broken pipe (32)"])
def test_a_reset_during_the_handshake_suggests_a_client_certificate(ending):
    assert "requires a client certificate" in why_not_connected(CLOSED_V4.replace("Socket closed", ending), Tls())


def test_only_failed_handshakes_back_off_and_the_pause_is_bounded():
    failures, now, pauses = ConnectFailures(), 0.0, []
    for details in (REFUSED_V6, CLOSED_V4):
        failures.record(details, now)
        assert failures.paused_by(now) is None
    for _ in range(5):
        for _ in range(3):  # Calls that fail together count once.
            failures.record(HANDSHAKE_V4, now)
        began = now
        while failures.paused_by(now) == HANDSHAKE_V4:
            now += 0.25
        pauses.append(now - began)
    assert pauses == [1, 2, 4, HANDSHAKE_PAUSE_MAX_S, HANDSHAKE_PAUSE_MAX_S]


def test_calls_to_a_plain_text_node_share_one_handshake_per_pause(monkeypatch):
    channels, secure_channel = [], grpc_transport.grpc.aio.secure_channel

    def counted(address, *arguments, **options):
        channels.append(address)
        return secure_channel(address, *arguments, **options)

    async def main():
        clock = SetClock()
        transport = grpc_transport.GrpcTransport(clock, Tls())
        server, port = await started("127.0.0.1")
        try:
            for step in range(40):
                clock.seconds = step / 10
                with pytest.raises(TransportError, match="does not use TLS"):
                    await transport.open(f"127.0.0.1:{port}")
                assert not transport._channels  # A channel would keep reconnecting in the background.
        finally:
            await transport.close()
            await server.stop(None)

    monkeypatch.setattr(grpc_transport.grpc.aio, "secure_channel", counted)
    asyncio.run(main())
    assert len(channels) == 3
