"""The holder's side of leases and locks. Tests with complete nodes cover how a lock passes to the next holder."""

import asyncio

import pytest

import ostraka
from ostraka import errors
from ostraka.v1.exchange_pb2 import Call, Command, Reply
from ostraka.v1.lease_pb2 import GrantResponse, RenewResponse, RevokeResponse
from ostraka.v1.lock_pb2 import AcquireResponse, ReleaseResponse
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of

TTL_S = 3.0


class Granting(FakeCluster):
    """A single node that grants every request with token 7, and reports the leases in `ended` as expired."""

    def __init__(self) -> None:
        super().__init__(1)
        self.nodes[0].behaviour = self._grant
        self.ended: set[int] = set()

    def _grant(self, call: Call) -> Reply:
        left = [0 if lease in self.ended else int(TTL_S * 1000) for lease in call.command.renew.leases]
        replies = {
            "acquire": Reply(acquire=AcquireResponse(token=7, remaining_ms=int(TTL_S * 1000))),
            "release": Reply(release=ReleaseResponse(released=True)),
            "grant": Reply(grant=GrantResponse()),
            "renew": Reply(renew=RenewResponse(remaining_ms=left)),
            "revoke": Reply(revoke=RevokeResponse(revoked=True)),
        }
        return replies[call.command.WhichOneof("request") or ""]

    def sent(self, kind: str) -> list[Command]:
        return [command for command in self.commands if command.WhichOneof("request") == kind]


@virtual_time
async def test_a_lock_that_was_not_renewed_in_time_fences_nothing(clock: VirtualClock) -> None:
    client = client_of(Granting(), clock)
    lock = client.lock("door", timeout=TTL_S, renew=False)
    with pytest.raises(errors.LockError, match="acquire it first"):
        _ = lock.fence
    assert await lock.acquire()
    await clock.sleep(0.9 * TTL_S)
    assert lock and lock.fence == (b"door", 7)
    await clock.sleep(0.1 * TTL_S)
    assert not lock and lock.token == 7
    with pytest.raises(errors.LockNotOwnedError, match="was lost"):
        _ = lock.fence


@virtual_time
async def test_leases_are_renewed_in_one_request_until_they_are_revoked_or_lost(clock: VirtualClock) -> None:
    cluster, lost = Granting(), list[object]()
    async with client_of(cluster, clock) as client:
        leases = [client.lease(ttl=TTL_S, on_lost=lost.append) for _ in range(3)]
        for lease in leases:
            await lease.grant()
        await clock.sleep(10 * TTL_S)
        renewals = [list(command.renew.leases) for command in cluster.sent("renew")]
        assert 10 < len(renewals) < 40
        assert all(sorted(renewed) == sorted(lease.id for lease in leases) for renewed in renewals)
        assert not any(lease.lost for lease in leases)
        await leases[0].revoke()
        cluster.ended.add(leases[1].id)
        await clock.sleep(2 * TTL_S)
        assert list(cluster.sent("renew")[-1].renew.leases) == [leases[2].id]
        assert lost == [leases[1]] and leases[1].lost and not leases[2].lost


def test_synchronous_context_managers_return_the_held_object() -> None:
    cluster = Granting()
    with ostraka.Client("a1:1", _transport=cluster) as client:
        with client.lock("door") as lock, client.election("scheduler", value="here") as leadership:
            assert lock.fence == (b"door", 7) and leadership.lock.fence == (b"scheduler", 7)
        with client.lease(ttl=TTL_S) as lease:
            assert lease.id and not lease.lost
    assert [command.acquire.name for command in cluster.sent("acquire")] == [b"door", b"scheduler"]
    assert [command.release.name for command in cluster.sent("release")] == [b"scheduler", b"door"]
    assert [command.revoke.lease for command in cluster.sent("revoke")] == [lease.id]


def test_each_task_is_a_separate_owner_even_after_its_thread_used_the_synchronous_client() -> None:
    """This also holds inside a running loop, as in a notebook, where the calling thread runs a task."""

    async def scenario() -> None:
        with ostraka.Client("a1:1", _transport=Granting()) as blocking, blocking.lock("door") as door:
            assert door and door.token == 7 and "held" in repr(door)
        async with ostraka.aio.Client("a1:1", _transport=Granting()) as client:
            lock = client.lock("door")
            acquired = asyncio.Event()
            another = asyncio.create_task(holds_after(acquired, lock))
            assert await lock.acquire()
            acquired.set()
            assert lock and not await another

    async def holds_after(event: asyncio.Event, lock: ostraka.aio.Lock) -> bool:
        await event.wait()
        return bool(lock)

    asyncio.run(scenario())
