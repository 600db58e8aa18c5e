"""The SDK of a restricted user can use everything on its prefix, and reports a loss of access truthfully."""

import asyncio
from collections import Counter

import pytest

from ostraka import DeadlineExceeded, NoSuchLease, OutcomeUnknown, Overloaded, PermissionDenied, Unauthenticated
from ostraka._protocol import tokens
from ostraka.backup._hold import held_cut
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


def denials(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> list[tuple[object, ...]]:
    """Return a list that receives the denials that the nodes log from now on."""
    seen: list[tuple[object, ...]] = []
    monkeypatch.setattr(type(cluster.nodes[0].up.node.audit), "denied", lambda _, *what, **__: seen.append(what))
    return seen


@pytest.mark.deep
def test_a_user_with_one_prefix_can_use_everything_on_it(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        await admin.split("shop/m")
        denied = denials(cluster, monkeypatch)
        shop = cluster.client(cluster.nodes[0].address, token=token, balancer="least_loaded", timeout=20)
        await shop.ping()
        await shop.position()
        async with shop.watch(prefix="shop/") as watch, shop.cache(prefix="shop/") as cache:
            async with shop.transaction() as tx:
                assert await tx.get("shop/a") is None
                tx.put("shop/a", "1")
                tx.put("shop/z", "2")
            await cache.sync()
            assert {(await anext(watch)).key for _ in range(2)} == set(cache) == {b"shop/a", b"shop/z"}
        async with shop.lease(ttl=3) as lease, shop.lock("shop/door") as lock, shop.election("shop/leader"):
            await shop.put("shop/x", "1", lease=lease, fence=lock)
            await cluster.sleep(4.0)
            assert await shop.get("shop/x") is not None
            assert len(await shop.locks("shop/")) == 2
        async with shop.semaphore("shop/pool", 2), shop.rwlock("shop/catalog").write():
            await asyncio.gather(*(shop.barrier("shop/start", 2).wait() for _ in range(2)))
        await shop.queue("shop/jobs").put("job")
        await (await shop.queue("shop/jobs").take()).ack()

        victim = cluster.followers[0]
        victim.kill()
        while not any(each.state == "ejected" for each in shop.balancer.snapshot()):
            await shop.get("shop/a")
        victim.start()
        for _ in range(60):  # Only a successful probe ends the ejection.
            await shop.get("shop/a")
            await cluster.sleep(0.25)
        assert [each.state for each in shop.balancer.snapshot()] == ["serving"] * 3
        assert denied == []

        async with held_cut(shop, required=False) as hold:
            assert len([row async for row in shop.range(prefix="shop/", revision=hold.cut)]) == 2
        with pytest.raises(PermissionDenied):
            await shop.queue("other/jobs").put("job")

    run(scenario)


@pytest.mark.deep
def test_a_queue_needs_no_permission_to_lock(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        _, token = await secure(cluster, "read,write")
        denied = denials(cluster, monkeypatch)
        queue = cluster.client(token=token).queue("shop/jobs", ttl=1, backoff=(0.1, 0.1), max_deliveries=2)
        job_id = await queue.put("job", delay=0.1, key="one")
        for _ in range(2):
            await (await queue.take()).release(error="failed")
        assert await queue.retry(job_id)
        async with queue.take() as job:
            await cluster.sleep(2.0)
            assert not job.lost
        assert (await queue.jobs(), denied) == ([], [])

    run(scenario, size=1)


@pytest.mark.deep
def test_only_the_denied_member_of_a_batch_fails():
    async def scenario(cluster: Cluster) -> None:
        shop = cluster.client(token=(await secure(cluster))[1])
        await shop.put("shop/a", "0")
        for call in (
            shop.get,
            shop.increment,
            lambda key: shop.put(key, "1"),
            lambda key: shop.put(key, "1", if_absent=True),
        ):
            results = await asyncio.gather(*map(call, ["shop/a", "other", "shop/b"]), return_exceptions=True)
            assert [type(each) for each in results if isinstance(each, Exception)] == [PermissionDenied]
            assert isinstance(results[1], PermissionDenied)
        assert not any(each.ejections for each in shop.balancer.snapshot())

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("token", [None, tokens.PREFIX + "u" * 43])
def test_invalid_credentials_fail_without_a_retry_and_blame_no_node(token):
    async def scenario(cluster: Cluster) -> None:
        await secure(cluster)
        client, began = cluster.client(token=token), cluster.now
        for call in (lambda: client.get("k"), lambda: client.put("k", "v"), client.members, lambda: client.split("k")):
            with pytest.raises(Unauthenticated):
                await call()
        assert cluster.now - began < 1.0
        assert not any(each.ejections for each in client.balancer.snapshot())

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("pause", [0.0, 3.0])
def test_a_replaced_token_fails_no_request_watch_lease_or_lock_wait(tmp_path, pause):
    async def scenario(cluster: Cluster) -> None:
        admin, old = await secure(cluster)
        (file := tmp_path / "token").write_text(old)
        shop, new = cluster.client(token_file=file), (await admin.access.create_token("shop")).token

        async def count() -> None:
            for number in range(1, 101):
                assert await shop.increment("shop/n") == number
                await cluster.sleep(0.05)

        async with shop.watch("shop/idle") as watch, shop.lease(ttl=2) as lease:
            async with admin.lock("shop/door"):
                counting, waiting = asyncio.create_task(count()), asyncio.create_task(shop.lock("shop/door").acquire())
                await cluster.sleep(0.5)
                file.write_text(new)
                await cluster.sleep(pause)
                await admin.access.revoke_token(tokens.id_of(old))
                await counting
            assert await waiting
            await shop.put("shop/idle", "1", lease=lease)
            assert (await anext(watch)).key == b"shop/idle"

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("error", [Unauthenticated, PermissionDenied])
def test_a_loss_of_access_ends_watches_caches_lock_waits_and_renewals(error):
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        shop, lost = cluster.client(token=token), []
        watch, cache = await shop.watch(prefix="shop/"), await shop.cache(prefix="shop/")
        await shop.lease(ttl=30, on_lost=lost.append).grant()
        assert await admin.lock("shop/door").acquire()
        waiting = asyncio.create_task(shop.lock("shop/door").acquire())
        await cluster.sleep(0.5)
        if error is Unauthenticated:
            await admin.access.revoke_token(tokens.id_of(token))
        else:
            await admin.access.remove_role("shop")
        await admin.put("shop/secret", "1")
        for ending in (anext(watch), waiting):
            with pytest.raises(error):
                await ending
        await cluster.sleep(15.0)
        assert not cache.closed and not cache.current
        with pytest.raises(error):
            cache.get("shop/secret")
        assert len(lost) == (error is Unauthenticated)  # Renewing one's own lease needs no permission.
        await cache.close()  # It would keep trying to load its keys.

    run(scenario)


@pytest.mark.deep
def test_a_user_without_read_can_write_after_an_abandoned_write_of_another_session():
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster, "write")
        shop = cluster.client(token=token)
        await shop.put("shop/a", "1")
        session = shop._core.writer._sessions.latest(b"shop/a")
        with pytest.raises(OutcomeUnknown):
            await shop.put("shop/a", "2", timeout=1e-5)
        shop._core.writer._sessions.discard(session)
        await shop.put("shop/a", "3")
        await cluster.sleep(1.0)
        assert (await admin.get("shop/a")).value == b"3"

    run(scenario)


@pytest.mark.deep
def test_a_rate_limit_delays_requests_but_fails_none():
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        await admin.access.edit_user("shop", operations_per_s=10)
        shop, began = cluster.client(token=token), cluster.now
        assert [await shop.increment("shop/n") for _ in range(60)] == list(range(1, 61))
        assert 3.0 < cluster.now - began < 12.0
        assert not any(each.ejections for each in shop.balancer.snapshot())

    run(scenario)


@pytest.mark.deep
def test_ten_times_the_rate_limit_causes_no_retry_storm_and_no_unknown_outcome():
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        await admin.access.edit_user("shop", operations_per_s=500)
        shop, requests, puts = cluster.client(token=token, timeout=1), Counter(), []
        await shop.put("shop/a", "1")
        send = shop._core.caller._attempts.send
        shop._core.caller._attempts.send = lambda address, *rest, **flags: (
            requests.update([address]) or send(address, *rest, **flags)
        )
        for step in range(2000):
            puts += [asyncio.ensure_future(shop.put(f"shop/{step}/{each}", "v")) for each in range(5)]
            await cluster.sleep(0.001)
        results = Counter(type(each).__name__ for each in await asyncio.gather(*puts, return_exceptions=True))
        assert results.keys() == {"PutResult", "Overloaded"} and 1000 < results["PutResult"] < 2300
        assert len(requests) == 1 and requests.total() < 400

    run(scenario)


@pytest.mark.deep
def test_a_low_rate_limit_lets_positions_through_and_is_named_in_timeouts():
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        await admin.split("shop/m")
        shop = cluster.client(token=token, timeout=5)
        async with shop.cache(prefix="shop/") as cache:
            await admin.access.edit_user("shop", operations_per_s=2)
            for _ in range(4):
                await admin.put_many({"shop/a": "1", "shop/z": "2"})
                await cache.sync()
                await shop.position()
            await admin.access.edit_user("shop", operations_per_s=0, bytes_per_s=1000)

            async def use_up_the_allowance() -> None:
                for _ in range(10):  # Each node has its own allowance.
                    await admin.put("shop/a", bytes(15_000))
                    await cache.sync()

            with pytest.raises(Overloaded, match="limit of 1000 bytes per second") as caught:
                await use_up_the_allowance()
            assert "far away" not in str(caught.value)
            assert isinstance(caught.value, DeadlineExceeded) and "did not catch up" in caught.value.why

    run(scenario)


@pytest.mark.deep
def test_denials_name_the_resource_in_the_users_terms():
    async def scenario(cluster: Cluster) -> None:
        admin, token = await secure(cluster)
        await admin.split("shop/m")
        shop = cluster.client(token=token)
        with pytest.raises(PermissionDenied, match='on the queue "pay/jobs": '):
            await shop.queue("pay/jobs").put("job")
        with pytest.raises(PermissionDenied, match="grant read and write on that name"):
            await shop.queue("pay/jobs").size()
        with pytest.raises(PermissionDenied, match='lock on the lock "pay/door"'):
            await shop.lock("pay/door").acquire()
        with pytest.raises(PermissionDenied, match=r"prefix b'pay/'.*which this watch needs"):
            await shop.watch(prefix="pay/").__aenter__()
        async with admin.lock("pay/door") as lock, admin.lease(ttl=30) as lease:
            with pytest.raises(PermissionDenied, match="which this fenced write needs"):
                await shop.put("shop/y", "1", fence=lock.fence)
            with pytest.raises(NoSuchLease, match="belongs to another user") as caught:
                await shop.put("shop/y", "1", lease=lease.id)
            assert str(caught.value).count("Grant a new lease") == 1

    run(scenario)
