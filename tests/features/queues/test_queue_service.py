"""The service `ostraka.v1.Queue`, and the SDK's use of it, against a simulated cluster."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka._aio.queue.producer import PUT
from ostraka._aio.queue.remote import ACKNOWLEDGE, RELEASE, TAKE
from ostraka._protocol.queue_keys import Keys
from ostraka._transport import Method, TransportError
from ostraka.errors import (
    InvalidRequest,
    JobLost,
    NoLeader,
    PermissionDenied,
    QueueEmpty,
    Retryable,
    Status,
    TooLarge,
    Unsupported,
    to_wire,
)
from ostraka.v1 import queue_pb2 as pb
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.services.queues import hosted, messages
from ostraka_server.services.queues.census import INTERVAL_S, QueueCount
from ostraka_server.services.queues.queues import Queues
from tests.client.aio.recipes.recipe_steps import counting_requests, drain, expire, started
from tests.simulation.stack.helpers.lease_owners import secure, subleases, users
from tests.simulation.stack.helpers.rpcs import Rpc
from tests.simulation.stack.simulator.cluster import LIMITS, run
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = pytest.mark.simulation

RENEW = Method("/ostraka.v1.Queue/Renew", pb.RenewJobResponse)
KEYS = Keys("work")
LIMITED = {"retry": {"max_deliveries": 5}}


class Stub:
    """Calls the service at one node, as a client in another language does."""

    def __init__(self, client, host, queue=b"work"):
        self._caller = client._core.caller
        self._address = host.address
        self._queue = queue

    def _call(self, method, request):
        return self._caller.call_node(self._address, method, request, timeout=60)

    def request(self, **fields):
        return pb.TakeJobsRequest(queue=self._queue, **fields)

    async def put(self, value=b"", **fields):
        return await self._call(PUT, pb.PutJobRequest(queue=self._queue, value=value, **fields))

    async def take(self, **fields):
        return await self._call(TAKE, self.request(**fields))

    async def job(self, **fields):
        (job,) = (await self.take(**fields)).jobs
        return job

    async def renew(self, job):
        return (await self._call(RENEW, pb.RenewJobRequest(receipt=job.receipt))).remaining_ms

    async def ack(self, job, **fields):
        return await self._call(ACKNOWLEDGE, pb.AcknowledgeJobRequest(receipt=job.receipt, **fields))

    async def release(self, job, **fields):
        return (await self._call(RELEASE, pb.ReleaseJobRequest(receipt=job.receipt, **fields))).released

    async def withdraw(self, **fields):
        return (await self._call(RELEASE, pb.ReleaseJobRequest(take=self.request(**fields)))).released


async def prepared(cluster, *values):
    """Return a client, its queue with these jobs, and a stub at a node that does not lead if there is one."""
    await cluster.sleep(1)  # The shard reaches its feature level.
    client = cluster.client()
    queue = client.queue("work", max_deliveries=5, backoff=None)
    await queue.put_many(values)
    return client, queue, Stub(client, (cluster.followers or cluster.nodes)[0])


@contextmanager
def recording_commands():
    """Collect the calls that enter the gateway of any node."""
    calls, parse = [], Gateway._parse

    def recorded(gateway, *arguments, **options):
        if (call := parse(gateway, *arguments, **options)) is not None:
            calls.append(call)
        return call

    with patch.object(Gateway, "_parse", recorded):
        yield calls


@pytest.mark.deep
def test_a_worker_needs_only_the_five_calls_at_any_node():
    async def scenario(cluster):
        client, queue, stub = await prepared(cluster)
        added = [await stub.put(value, deduplication_key=b"k") for value in (b"first", b"duplicate")]
        assert [(each.id, each.is_new) for each in added] == [(1, True), (1, False)]
        await queue.put("second")
        first = await stub.job(ttl_ms=2000, holder="go:7")
        assert (first.id, first.value, first.deliveries, first.attempts) == (1, b"first", 1, 1)
        assert (await queue.job(1)).worker == "go:7"
        for _ in range(3):
            await cluster.sleep(1)
            assert await stub.renew(first) > 1900

        count = {"update": {"key": b"count", "increment": 1}}
        done = await stub.ack(first, operations=[count], next=stub.request())
        assert (done.acknowledged, done.responses[0].update.number) == (True, 1)
        assert done.header.node == cluster.must_lead.name
        assert not (await stub.ack(first, operations=[count])).acknowledged
        assert (await stub.renew(first), await stub.release(first)) == (0, False)

        assert (await stub.ack(done.next.jobs[0])).acknowledged
        assert [row.key async for row in client.range()] == [KEYS.counter, b"count"]
        assert (await client.get("count")).json() == 1

    run(scenario)


def test_the_node_does_not_renew_a_claim():
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster, "job")
        late = await stub.job(ttl_ms=500)
        assert (await queue.take(2)).deliveries == 2
        assert (await stub.renew(late), (await stub.ack(late)).acknowledged) == (0, False)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("release", "state", "attempts"),
    [
        ({}, "ready", 1),
        ({"delay_ms": 5000}, "delayed", 1),
        ({"outcome": "FATAL"}, "failed", 1),
        ({"outcome": "POSTPONED", "delay_ms": 5000}, "delayed", 0),
        ({"outcome": "INTERRUPTED"}, "ready", 0),
    ],
)
def test_a_release_has_each_outcome_of_the_sdk(release, state, attempts):
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster, "job")
        assert await stub.release(await stub.job(**LIMITED), error="why\n", **release)
        (job,) = await queue.jobs()
        assert (job.state, job.attempts, job.text) == (state, attempts, "job")
        assert job.error == (None if state == "ready" else "why\\n")

    run(scenario, size=1)


def test_a_waiting_take_gets_a_delayed_job_when_it_is_due():
    async def scenario(cluster):
        _, _, stub = await prepared(cluster)
        began = cluster.now
        await stub.put(delay_ms=2000)
        job = await stub.job(wait_ms=10_000, ttl_ms=1000)
        assert 2 <= cluster.now - began < 2.2
        assert 2900 < job.valid_ms < 3200

    run(scenario, size=1)


@pytest.mark.deep
def test_a_retried_take_returns_the_same_job_even_after_its_node_has_died():
    async def scenario(cluster):
        _, _, stub = await prepared(cluster, "first", "second")
        job = await stub.job(id=7, **LIMITED)
        assert (await stub.job(id=7, **LIMITED)).receipt == job.receipt
        dead = cluster.must_lead
        dead.kill()
        await cluster.until(lambda: cluster.leader not in (None, dead), 10)
        await cluster.sleep(1)
        again = await stub.job(id=7, **LIMITED)
        assert (again.receipt, again.deliveries, again.attempts) == (job.receipt, 1, 1)

        assert (await stub.ack(job)).acknowledged
        late = await stub.take(id=7)
        assert (late.id_was_used, list(late.jobs)) == (True, [])
        assert (await stub.job(id=8)).value == b"second"

    run(scenario)


def test_a_retry_replaces_the_attempt_that_is_waiting():
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster)
        attempts = []
        for _ in range(2):
            attempts.append(asyncio.create_task(stub.job(id=7, wait_ms=10_000)))
            await cluster.sleep(0.1)
        await queue.put_many(["first", "second"])
        replaced, job = await asyncio.gather(*attempts, return_exceptions=True)
        assert (isinstance(replaced, Retryable), job.value) == (True, b"first")
        assert await drain(queue) == ["second"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_withdrawn_take_uses_no_attempt_whenever_it_arrives():
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster, "job")
        await stub.job(id=7, **LIMITED)
        assert await stub.withdraw(id=7, **LIMITED)
        assert not await stub.withdraw(id=8, **LIMITED)
        assert (await stub.take(id=8)).id_was_used
        assert (await queue.take(0)).attempts == 1

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("policy", [{}, LIMITED])
def test_an_abandoned_attempt_cannot_take_the_job_from_its_retry(policy):
    async def scenario(cluster):
        _, _, stub = await prepared(cluster, "job")
        with patch.object(messages, "receipt_of", wraps=messages.receipt_of) as delivered:
            await stub.job(id=7, **policy)
        job = await stub.job(id=7, **policy)
        cluster.nodes[0].process.call(delivered.call_args.args[0].discard)
        await cluster.sleep(0.1)
        assert (await stub.ack(job)).acknowledged

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("after_ms", [0, 1, 2, 4, 8])
def test_a_take_whose_rpc_is_cancelled_uses_no_attempt(after_ms):
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster, "job")
        rpc = Rpc(cluster.must_lead, TAKE.path, Credentials()).send(stub.request(id=7, wait_ms=5000, **LIMITED))
        await cluster.sleep(after_ms / 1000)
        has_job = rpc.has_ended
        rpc.cancel()
        await cluster.sleep(0.5)
        assert [(job.state, job.attempts) for job in await queue.jobs()] == [
            ("running", 1) if has_job else ("ready", 0)
        ]

    run(scenario)


def test_a_node_forgets_the_oldest_takes():
    recent = hosted.RecentTakes()
    with patch.object(hosted, "REMEMBERED_JOBS_MAX", 3):
        for take_id, jobs in enumerate([[b"a"], [b"b", b"c"], []]):
            recent.put(b"work", take_id, jobs)
    assert [recent.get(b"work", take_id) for take_id in range(3)] == [None, [b"b", b"c"], []]


@pytest.mark.deep
def test_the_workers_of_all_processes_and_nodes_form_one_line():
    async def scenario(cluster):
        _, queue, _ = await prepared(cluster)
        takes = []
        for host in cluster.nodes * 2:
            takes.append(asyncio.create_task(cluster.client_through(host).queue("work").take()))
            await cluster.sleep(0.1)
        assert [bool(host.up.node.queues._hosted) for host in cluster.nodes].count(True) == 1
        for number, take in enumerate(takes):
            await queue.put(str(number))
            assert ((await take).json(), (await take).deliveries) == (number, 1)

    run(scenario)


@pytest.mark.deep
def test_the_cost_of_a_job_does_not_depend_on_the_number_of_idle_workers():
    async def cost(cluster, workers):
        async def work(queue):
            while True:
                await (await queue.take()).ack()

        name, producer = str(workers), cluster.client()
        clients = [cluster.client() for _ in range(workers)]
        tasks = [asyncio.create_task(work(client.queue(name))) for client in clients]
        for jobs in (workers, 5):  # The first jobs open the sessions.
            with counting_requests(*clients) as counts, recording_commands() as calls:
                for _ in range(jobs):
                    await producer.queue(name).put("")
                    await cluster.sleep(0.1)
        for task in tasks:
            task.cancel()
        return counts, Counter(call.spec.name for call in calls)

    async def scenario(cluster):
        await cluster.sleep(1)
        few, many = await cost(cluster, 2), await cost(cluster, 12)
        assert few[0] == many[0] == {"Take": 5, "txn": 5}
        assert many[1].total() <= few[1].total() + 5

    run(scenario, size=1)


@pytest.mark.deep
def test_a_busy_worker_needs_one_request_and_one_write_for_each_job():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, *map(str, range(10)))
        done = []
        with counting_requests(client) as counts, recording_commands() as calls:
            await queue.run(lambda job: done.append(job.json()), burst=True, stop_on_sigterm=False)
        assert (done, await queue.size()) == (list(range(10)), 0)
        assert counts == {"Take": 2, "Acknowledge": 10, "get": 1}  # A worker begins with a get.
        assert sum(call.spec.name in ("txn", "txns") for call in calls) == 11

    run(scenario, size=1)


def test_a_lost_job_returns_the_next_one_unused():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, "lost", "next")
        await expire(client, job := await queue.take(0))
        with pytest.raises(JobLost):
            await queue._ack_and_take(job)
        await cluster.sleep(0.1)
        assert [(each.state, each.attempts) for each in await queue.jobs()] == [("ready", 1), ("ready", 0)]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("method", [TAKE, ACKNOWLEDGE], ids=["take", "acknowledge"])
def test_a_lost_response_costs_no_attempt(method):
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, "first", "second")
        unary, pending = client.wire.unary, [method.path]

        async def lossy(address, path, *arguments):
            response = await unary(address, path, *arguments)
            if path in pending:
                pending.clear()
                raise TransportError(to_wire(Status.UNAVAILABLE, "the response was lost"))
            return response

        done = []
        with patch.object(client.wire, "unary", lossy):
            for _ in range(2):  # The first run may end while the withdrawal of a take is in flight.
                await queue.run(lambda job: done.append((job.text, job.attempts)), burst=True, stop_on_sigterm=False)
                await cluster.sleep(0.1)
        assert (pending, done, await queue.size()) == ([], [("first", 1), ("second", 1)], 0)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("is_split", [False, True])
def test_a_take_does_not_read_past_the_running_jobs_but_finds_one_that_returns(is_split):
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, *map(str, range(120)))
        running = await asyncio.gather(*(queue.take() for _ in range(100)))
        if is_split:
            await client.split(KEYS.job(50))
        for _ in range(3):
            await (await queue.take(0)).ack()
        with recording_commands() as calls:
            await (await queue.take(0)).ack()
        pages = [call.request for call in calls if call.spec.name == "range" and call.request.limit]
        assert min(page.key for page in pages) > KEYS.job(100)

        await running[70].release()
        await expire(client, running[20])
        assert [(await queue.take(0)).json() for _ in range(3)] == [20, 70, 104]

    run(scenario, size=1)


def test_a_queue_that_was_deleted_starts_again_in_order():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, *"abcdefgh")
        for _ in range(4):
            await (await queue.take(0)).ack()
        await client.delete(prefix="_recipes/")
        await queue.put_many(list("abcdefgh"))
        assert (await queue.take(0)).id == 1

    run(scenario, size=1)


def test_values_beyond_the_size_of_a_response_are_read_separately():
    async def scenario(cluster):
        _, queue, stub = await prepared(cluster, *"abcdef")
        with patch.object(messages, "VALUE_BYTES_MAX", 0):
            jobs = (await stub.take(count=3)).jobs
            assert [(job.value, job.is_value_omitted) for job in jobs] == [(b"a", False), (b"", True), (b"", True)]
            assert [job.text for job in await asyncio.gather(*(queue.take(0) for _ in range(3)))] == [*"def"]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("how", ["transfer", "stop"])
def test_waiting_takes_move_to_the_next_leader(how):
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster)
        leader = cluster.must_lead
        queues = leader.up.node.queues
        raw = asyncio.create_task(Stub(client, leader).take(wait_ms=60_000))
        waiting = asyncio.create_task(queue.take())
        await cluster.sleep(0.5)
        if how == "stop":
            leader.process.call(leader.up.node.stop)
        else:
            await client.transfer_leader(1, cluster.followers[0].name)
        with pytest.raises(NoLeader if how == "transfer" else Retryable):
            await raw
        await queue.put("job")
        await cluster.until(waiting.done, 1.0)
        assert (waiting.result().deliveries, queues._hosted) == (1, {})

    run(scenario)


@pytest.mark.deep
def test_a_node_that_is_cut_off_does_not_call_a_queue_empty():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster)
        with pytest.raises(QueueEmpty):
            await queue.take(0)
        stub = Stub(client, leader := cluster.must_lead)
        cluster.cut_off([leader], 30)
        with pytest.raises(Retryable):
            await stub.take()

    run(scenario)


@pytest.mark.deep
def test_a_take_is_not_forwarded_to_a_client_port():
    async def scenario(cluster):
        _, _, stub = await prepared(cluster, "job")
        unlinked = patch.object(cluster.followers[0].up.node.rpcs, "_next_hop", lambda node: None)
        with unlinked, pytest.raises(NoLeader, match="no replica connection"):
            await stub.take()
        assert (await stub.job()).deliveries == 1

    run(scenario)


def test_a_take_fails_and_claims_nothing_if_a_proxy_hides_the_service():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, "first")
        unary = client.wire.unary

        async def filtered(address, path, *arguments):
            if path.startswith("/ostraka.v1.Queue/"):
                raise TransportError(to_wire(Status.UNIMPLEMENTED, "no route"))
            return await unary(address, path, *arguments)

        with patch.object(client.wire, "unary", filtered), pytest.raises(Unsupported, match="no route"):
            await queue.take(0)
        assert (await queue.take(0)).deliveries == 1

    run(scenario, size=1)


def forged(**fields):
    receipt = {"queue": b"work", "key": KEYS.job(1), "version": 2, "owner": b"1", "lease": 1} | fields
    return pb.Job(receipt=pb.JobReceipt(**receipt).SerializeToString())


def test_invalid_requests_are_rejected():
    async def scenario(cluster):
        client, _, stub = await prepared(cluster)
        calls = {
            "name of a queue must not be empty": Stub(client, cluster.nodes[0], b"").take(),
            "ttl must be between": stub.take(ttl_ms=1),
            "count must be at most": stub.take(count=257),
            "holder must be printable": stub.take(holder="a\nb"),
            "backoff must be": stub.take(retry={"backoff_min_ms": 5}),
            "delay must be between": stub.put(delay_ms=2**63),
            "key must have at most": stub.put(deduplication_key=bytes(5000)),
            "wait_ms must be 0": stub.ack(forged(), next=stub.request(wait_ms=1)),
            "delay_ms needs the outcome": stub.release(forged(), outcome="FATAL", delay_ms=1),
            "outcome must be": stub.release(forged(), outcome=9),
            "only a take that has an id": stub.withdraw(),
        }
        for problem, call in calls.items():
            with pytest.raises(InvalidRequest, match=problem):
                await call
        others = b"secret", Keys("other").job(1), KEYS.counter, KEYS.job(1) + b"/claim"
        for job in (pb.Job(), pb.Job(receipt=b"\xff"), *(forged(key=key) for key in others)):
            with pytest.raises(InvalidRequest, match="receipt is not valid"):
                await stub.ack(job)
        for size in (5000, 10_000):
            with pytest.raises(TooLarge):
                await Stub(client, cluster.nodes[0], b"q" * size).take(id=1)

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("end", [b"not a job", b"%019d/-%b.0.0.0.0//-%018d" % (1, b"9" * 400, 1)], ids=["text", "huge"])
def test_a_foreign_key_among_the_jobs_harms_only_its_queue(end):
    async def scenario(cluster):
        client, _, stub = await prepared(cluster)
        await client.put(KEYS.jobs + end, "")
        await client.queue("other").put("job")
        await cluster.nodes[0].process.start(cluster.nodes[0].up.node.serving.census.refresh())
        with pytest.raises(InvalidRequest, match="not a valid job"):
            await stub.take()
        assert (list(counts_of(cluster)[0]), await drain(client.queue("other"))) == ([b"other"], ["job"])

    run(scenario, size=1)


# Access control


@pytest.mark.deep
def test_each_user_owns_its_claims_which_never_share_a_command_with_those_of_others():
    async def scenario(cluster):
        ann, _, root = await users(cluster)
        await ann.queue("work").put_many(["a", "b", "c", "d"])
        stubs = [Stub(client, cluster.followers[0]) for client in (ann, ann, root, root)]
        with recording_commands() as calls:
            jobs = await asyncio.gather(*(stub.job(id=number + 1) for number, stub in enumerate(stubs)))
        leases = [pb.JobReceipt.FromString(job.receipt).lease for job in jobs]
        assert [subleases(cluster, lease)[1] for lease in leases] == ["ann", "ann", "root", "root"]
        assert {call.parsed.actor.user for call in calls if call.spec.name in ("txn", "txns")} == {"ann", "root"}
        assert await stubs[0].renew(jobs[2]) == 0
        assert (await stubs[0].take(id=3)).id_was_used

    run(scenario)


@pytest.mark.deep
def test_a_producer_adds_jobs_and_can_do_nothing_else():
    async def scenario(cluster):
        admin, token = await secure(cluster, "produce")
        producer, node = cluster.client(token=token), cluster.nodes[0]
        stub, queue = Stub(producer, node, b"shop/jobs"), producer.queue("shop/jobs")
        assert (await stub.put(b"raw")).id == 1
        assert [await queue.get_or_put("", key="k", delay=60) for _ in range(2)] == [(2, True), (2, False)]
        assert (await queue.put("one"), await queue.put_many(["two", "three"])) == (3, [4, 5])

        job = await Stub(admin, node, b"shop/jobs").job()
        denied = stub.take(), stub.renew(job), stub.ack(job), stub.release(job), stub.withdraw(id=1)
        for call in (*denied, queue.take(0), queue.jobs(), producer.put("shop/key", "")):
            with pytest.raises(PermissionDenied):
                await call
        with pytest.raises(PermissionDenied, match='lacks the permission produce on the queue "other"'):
            await producer.queue("other").put("")
        assert await drain(admin.queue("shop/jobs")) == ["one", "two", "three"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_producer_gets_the_result_of_a_slow_put_from_a_former_leader():
    put = Queues.put

    async def slow_put(self, *arguments):
        await self._clock.sleep(3)
        return await put(self, *arguments)

    async def scenario(cluster):
        admin, token = await secure(cluster, "produce")
        queue = cluster.client(token=token).queue("shop/jobs")
        await queue.put("first")

        with patch.object(Queues, "put", slow_put):
            putting = await started(cluster, queue.put("second"))
            await admin.transfer_leader(1, cluster.followers[0].name)
            assert await putting == 2
        assert await drain(admin.queue("shop/jobs")) == ["first", "second"]

    run(scenario)


@pytest.mark.deep
def test_a_role_that_also_produces_still_counts_as_an_admin():
    async def scenario(cluster):
        admin, _ = await secure(cluster)
        await admin.access.grant("admins", "produce", prefix="")
        assert len((await admin.access.whoami()).grants) == 2

    run(scenario, size=1)


@pytest.mark.deep
def test_a_waiting_take_ends_when_its_permission_is_revoked():
    async def scenario(cluster):
        admin, token = await secure(cluster)
        waiting = asyncio.create_task(cluster.client(token=token).queue("shop/jobs").take())
        await cluster.sleep(0.5)
        await admin.access.revoke("shop", "read", prefix="shop/")
        await admin.queue("shop/jobs").put("secret")
        with pytest.raises(PermissionDenied):
            await waiting
        assert (await admin.queue("shop/jobs").take(0)).deliveries == 1

    run(scenario, size=1)


@pytest.mark.deep
def test_an_acknowledgement_does_not_bring_a_job_of_a_forbidden_queue():
    async def scenario(cluster):
        admin, token = await secure(cluster)
        for name in ("shop/jobs", "other"):
            await admin.queue(name).put("")
        stub = Stub(cluster.client(token=token), cluster.nodes[0], b"shop/jobs")
        job = await stub.job()
        with pytest.raises(PermissionDenied):
            await stub.ack(job, operations=[{"put": {"key": b"other"}}], next=stub.request())
        done = await stub.ack(job, next={"queue": b"other"})
        assert (done.acknowledged, done.HasField("next")) == (True, False)

    run(scenario, size=1)


# Metrics


def counts_of(cluster):
    return [counts for host in cluster.alive if (counts := host.up.node.serving.census.counts)]


@pytest.mark.deep
def test_one_node_counts_the_jobs_of_a_queue_in_each_state():
    async def scenario(cluster):
        client, queue, _ = await prepared(cluster, "failed", "running")
        await (await queue.take(0)).fail("")
        running = await queue.take(0)
        await cluster.sleep(3)
        await queue.put_many(["a", "b", "c"])
        await queue.put("delayed", delay=3600)
        await client.queue("due").put("", delay=1)
        await client.split(KEYS.job(4))
        await cluster.sleep(5)

        census = cluster.leader_of(1).up.node.serving.census
        await cluster.leader_of(1).process.start(census.refresh())
        due, work = QueueCount(0, 0, 1, 0, pytest.approx(4, abs=0.7)), QueueCount(3, 1, 1, 1, pytest.approx(5, abs=0.7))
        assert counts_of(cluster) == [{b"due": due, b"work": work}]
        await running.ack()

    run(scenario)


@pytest.mark.deep
def test_the_number_of_counted_queues_is_limited_and_empty_ones_come_last():
    async def scenario(cluster):
        client = cluster.client()
        for name in "abcd":
            await client.queue(name).put("")
        await drain(client.queue("a"))
        await client.put("_recipes/queue/b0/jobs/not a job", "")
        await cluster.sleep(INTERVAL_S)
        assert [list(counts) for counts in counts_of(cluster)] == [[b"b", b"c"]]

    run(scenario, size=1, limits=replace(LIMITS, queue_metrics_max=2))
