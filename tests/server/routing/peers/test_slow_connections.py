"""Slow name lookups and slow handshakes delay a connection but do not prevent it, and failures are logged."""

import asyncio
import select
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from ostraka_server.base.config import Address
from ostraka_server.base.logging_setup import AGAIN_S
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.routing.peers.resolver import SLOW_LOOKUP_S, Resolver
from ostraka_server.routing.peers.sockets import CONNECT_TIMEOUT_S, TLS_TIMEOUT_S, TcpSockets
from tests.certificates import create_certs
from tests.rigs.clocks import ManualClock, VirtualClock, turns, virtual_time
from tests.server.base.tls.listeners import LOOPS, certificates_of
from tests.server.routing.peers.listeners import Handler, listening, no_requests


class NameServer:
    """Blocks each lookup until the test supplies its result."""

    def __init__(self) -> None:
        self.results: SimpleQueue[Sequence[str] | Exception] = SimpleQueue()
        self.lookups = 0

    def __call__(self, host: str) -> Sequence[str]:
        self.lookups += 1
        result = self.results.get()
        if isinstance(result, Exception):
            raise result
        return result


async def elapse(clock: ManualClock, seconds: float) -> None:
    await turns()
    clock.advance(seconds)
    await turns()


def test_a_connection_is_made_after_a_slow_lookup_to_the_first_address_that_works() -> None:
    async def main() -> None:
        clock, names = ManualClock(), NameServer()
        two, two_peers, address = await listening("n2")
        sockets = TcpSockets(clock, resolver=Resolver(clock, names))
        one_peers = Peers(Handler("n1"), no_requests, {"n2": [Address("db2", address.port)]}, clock, sockets)
        one_peers.connect()
        for _ in range(30):
            await elapse(clock, 1.0)
        names.results.put(["127.0.0.2", address.host])  # Nothing listens at the first address.
        await two.until(lambda: bool(two.hellos))
        assert names.lookups == 1
        await one_peers.close()
        await two_peers.close()

    asyncio.run(main())


def test_the_previous_address_is_used_while_lookups_are_slow_or_fail() -> None:
    async def main() -> None:
        clock, names = ManualClock(), NameServer()
        resolver = Resolver(clock, names)
        names.results.put(["old"])
        assert await resolver.resolve("db2") == ["old"]
        for _ in range(20):
            resolving = asyncio.create_task(resolver.resolve("db2"))
            await elapse(clock, SLOW_LOOKUP_S)
            assert await resolving == ["old"]
        names.results.put(socket.gaierror("temporary failure"))
        assert await resolver.resolve("db2") == ["old"]
        assert names.lookups == 2, "the callers shared the lookup that was in flight"
        names.results.put(["new"])
        assert await resolver.resolve("db2") == ["new"]

    asyncio.run(main())


@pytest.mark.parametrize("error", [socket.gaierror("name not known"), UnicodeError("label too long")])
def test_a_name_that_never_resolved_raises_an_error_with_the_cause(error: Exception) -> None:
    names = NameServer()
    names.results.put(error)
    with pytest.raises(OSError, match=f"cannot resolve db2: {error}"):
        asyncio.run(Resolver(ManualClock(), names).resolve("db2"))


def test_an_ip_address_needs_no_lookup() -> None:
    names = NameServer()
    assert asyncio.run(Resolver(ManualClock(), names).resolve("::1")) == ("::1",)
    assert names.lookups == 0


@pytest.mark.deep
@LOOPS
@pytest.mark.parametrize("delay_s", [3 * CONNECT_TIMEOUT_S, TLS_TIMEOUT_S])
def test_the_tls_handshake_has_its_own_timeout(loop: Any, delay_s: float, tmp_path: Path) -> None:
    certs = create_certs(tmp_path, "n1", "n2")

    async def main() -> None:
        clock, running = ManualClock(), asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.setblocking(False)
            sockets = TcpSockets(clock, certificates_of(certs, "n1"))
            connecting = asyncio.create_task(sockets.connect(Connected, Address(*server.getsockname())))
            accepted, _ = await running.sock_accept(server)
        with accepted:
            await asyncio.to_thread(select.select, [accepted], [], [])  # The client has started the handshake.
            await elapse(clock, delay_s)
            if delay_s == TLS_TIMEOUT_S:
                with pytest.raises(TimeoutError, match="TLS handshake"):
                    await connecting
                return
            context = certificates_of(certs, "n2").replicas.get()
            theirs, _ = await running.connect_accepted_socket(asyncio.Protocol, accepted.dup(), ssl=context)
            ours = (await connecting).transport
            assert ours.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            ours.abort()
            theirs.abort()
            await turns()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


class Connected(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport


class FailingSockets:
    def __init__(self, error: OSError) -> None:
        self._error = error

    async def connect(self, make: Callable[[], object], address: Address) -> None:
        raise self._error


@pytest.mark.parametrize(
    ("error", "why"),
    [(ConnectionRefusedError(111, "Connect call failed"), "refused"), (TimeoutError("no response"), "no response")],
)
def test_the_cause_of_repeated_failures_is_logged_once_a_minute(
    error: OSError, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    @virtual_time
    async def main(clock: VirtualClock) -> None:
        sockets: Any = FailingSockets(error)
        peers = Peers(Handler("n1"), no_requests, {"n2": [Address("db2", 7501)]}, clock, sockets)
        peers.connect()
        await clock.sleep(1.5 * AGAIN_S)
        await peers.close()

    main()
    assert caplog.messages == ["cannot connect to a replica: check that its node is running and reachable"] * 2
    assert why in str(vars(caplog.records[0]))
    assert "db2:7501" in str(vars(caplog.records[0]))


def test_a_lookup_that_cannot_start_a_thread_fails_like_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(thread: object) -> None:
        raise RuntimeError("can't start new thread")

    async def main() -> None:
        names = NameServer()
        resolver = Resolver(ManualClock(), names)
        names.results.put(["old"])
        assert await resolver.resolve("db2") == ["old"]

        with monkeypatch.context() as patches:
            patches.setattr("threading.Thread.start", fail_to_start)
            assert await resolver.resolve("db2") == ["old"]
            with pytest.raises(OSError, match="cannot resolve db3: can't start new thread"):
                await resolver.resolve("db3")

        names.results.put(["new"])
        assert await resolver.resolve("db2") == ["new"]

    asyncio.run(main())
