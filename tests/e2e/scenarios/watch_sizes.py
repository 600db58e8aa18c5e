"""Watches at the extremes: many watchers, consumers that stop, and a revision that is larger than a response.

Each scenario takes a running cluster, deletes its keys afterwards, and returns figures or raises AssertionError.
"""

import asyncio
import json
import signal
import statistics
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from time import perf_counter

from tests.e2e.checkers.findings import Findings
from tests.e2e.harness import running
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.workloads.watch_stream import open_channel, read_batch, watch_prefix

TIMEOUT_S = 30.0
CLIENTS = 4
WRITERS = 10

STOPPED_PREFIX = b"stopped/"
STOPPED_VALUE = bytes(16_384)
BASELINE_PUTS = 30
DELAY_MS_MAX = 50
"""How much the median delay of the other watchers may grow while consumers are stopped."""
GROWTH_MIB_MAX = 16
"""How much more than its peer a node may grow. At full size, each stopped consumer misses 47 MiB in that period."""


async def on_new_cluster(directory, scenario, **sizes):
    """Run one of the scenarios on a cluster of its own."""
    async with running(directory) as cluster:
        return await scenario(cluster, **sizes)


async def many_watchers(cluster, watchers, events):
    """Check that every watcher of one key receives all of its puts, in the order of the writers' revisions."""
    key, acknowledged = b"many watchers", []

    async def write(numbers):
        for value in (b"%d" % number for number in numbers):
            result = await writer.put(key, value)
            acknowledged.append((result.revision, value))

    async def receive(watch):
        async with watch:
            received = []
            while (event := await watch.poll(TIMEOUT_S)) is not None and event.kind == "put":
                received.append((event.revision, event.value))
        assert event is not None, f"a watcher received nothing after {len(received)} events"
        assert received == sorted(acknowledged), "a watcher's events differ from the acknowledged puts"
        return len(received)

    async with AsyncExitStack() as stack:
        writer, *clients = [
            await stack.enter_async_context(cluster.client(timeout=TIMEOUT_S)) for _ in range(1 + CLIENTS)
        ]
        watches = await asyncio.gather(*(clients[number % CLIENTS].watch(key) for number in range(watchers)))
        began = perf_counter()
        async with asyncio.TaskGroup() as tasks:
            receiving = [tasks.create_task(receive(watch)) for watch in watches]
            await asyncio.gather(*(write(range(first, events, WRITERS)) for first in range(WRITERS)))
            await writer.delete(key)
    delivered = sum(task.result() for task in receiving)
    return {"watchers": watchers, "events delivered": delivered, "took s": round(perf_counter() - began, 1)}


async def stopped_consumers(cluster, puts, seconds):
    """Check that consumers that stop for `seconds` cost their node nothing, delay nobody, and then miss nothing.

    One follower serves a watch that is not iterated, a process that is stopped, and a Watch RPC that is not read. Both
    followers serve a running watcher, so they do the same work otherwise. The first half of the puts fills the buffers,
    which are bounded. During the second half, the node must neither send more events nor outgrow the other follower.
    """

    def usage():
        sent = sum(member.metric("ostraka_group_watch_events_total") for member in cluster)
        return sent, _resident_mib(loaded), _resident_mib(peer)

    prefix = STOPPED_PREFIX
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(cluster.client(timeout=TIMEOUT_S))
        leader = await cluster.leader(client)
        loaded, peer = (member for member in cluster if member is not leader)
        clients = [
            await stack.enter_async_context(cluster.client(timeout=TIMEOUT_S, balancer={member.endpoint: 1e9}))
            for member in (loaded, peer)
        ]
        watches = [await each.watch(prefix=prefix) for each in clients]
        _, baseline_ms = await _put_and_receive(client, watches, BASELINE_PUTS, seconds=0)

        idle = await clients[0].watch(prefix=prefix)  # It shares its connection with a running watcher.
        unread = watch_prefix(await stack.enter_async_context(open_channel(loaded.endpoint)), prefix)
        await read_batch(unread)
        process = await stack.enter_async_context(_watcher_process(loaded, prefix, puts))
        process.send_signal(signal.SIGSTOP)
        began = perf_counter()
        first, first_ms = await _put_and_receive(client, watches, puts // 2, seconds / 2)
        halfway = usage()
        second, second_ms = await _put_and_receive(client, watches, puts // 2, seconds / 2)
        sent, growth_mib, peer_growth_mib = (now - then for now, then in zip(usage(), halfway, strict=True))
        stopped_s = perf_counter() - began

        process.send_signal(signal.SIGCONT)
        async with asyncio.timeout(4 * TIMEOUT_S):
            streamed = []
            while len(streamed) < puts:
                streamed += [event.revision for event in (await read_batch(unread))[0]]
            caught_up = {
                "the Watch RPC": streamed,
                "the idle watch": [(await anext(idle)).revision for _ in range(puts)],
                "the stopped process": json.loads(await process.stdout.read()),
            }
        await client.delete(prefix=prefix)

    for name, received in caught_up.items():
        assert received == first + second, f"{name} did not deliver exactly the puts that it had missed"
    extra = int(sent) - len(watches) * len(second)
    figures = _check_cost(puts, extra, growth_mib, peer_growth_mib, baseline_ms, first_ms + second_ms)
    return {"stopped s": round(stopped_s), **figures}


async def _put_and_receive(client, watches, puts, seconds):
    """Spread puts over at least `seconds`, and wait after each until all watches have its event.

    Returns the revisions, and the times in milliseconds from each put's response to its last event.
    """
    began, revisions, delays_ms = perf_counter(), [], []
    for number in range(1, puts + 1):
        revision = (await client.put(b"%s%d" % (STOPPED_PREFIX, number % 100), STOPPED_VALUE)).revision
        acknowledged = perf_counter()
        for watch in watches:
            event = await watch.poll(TIMEOUT_S)
            assert event is not None and event.revision == revision, f"a running watcher missed revision {revision}"
        revisions.append(revision)
        delays_ms.append(1000 * (perf_counter() - acknowledged))
        await asyncio.sleep(began + seconds * number / puts - perf_counter())
    return revisions, delays_ms


def _check_cost(puts, extra, growth_mib, peer_growth_mib, baseline_ms, delays_ms):
    """Check and return the cost of the stopped consumers. `extra` counts the events that were sent to them."""
    findings, before_ms, meanwhile_ms = Findings(), statistics.median(baseline_ms), statistics.median(delays_ms)
    findings.figures = {
        "MiB missed by each": puts * len(STOPPED_VALUE) >> 20,
        "events sent to stopped consumers, second half": extra,
        "MiB of growth, second half, node and peer": [round(growth_mib), round(peer_growth_mib)],
        "median delay ms, before and meanwhile": [round(before_ms, 1), round(meanwhile_ms, 1)],
        "longest delay ms": round(max(delays_ms)),
    }
    # A running watcher that repeats a request is sent its event twice, so a few extra events are not a failure.
    findings.require(0 <= extra <= puts // 20, "the nodes kept sending events to a stopped consumer")
    findings.require(growth_mib - peer_growth_mib <= GROWTH_MIB_MAX, "the node of the stopped consumers kept growing")
    findings.require(meanwhile_ms <= before_ms + DELAY_MS_MAX, "the running watchers were delayed")
    return findings.checked_figures()


async def large_delete(cluster, keys, value_bytes):
    """Check that a range delete arrives as one batch with all previous values, both as it happens and when replayed."""
    prefix = b"deleted/"
    values = {b"%s%08d" % (prefix, number): (b"%d" % number).ljust(value_bytes) for number in range(keys)}
    async with cluster.client(timeout=TIMEOUT_S) as client, open_channel(cluster.endpoints[0]) as channel:
        unwritten = iter(values.items())

        async def write():
            for key, value in unwritten:
                await client.put(key, value)

        await asyncio.gather(*(write() for _ in range(200)))
        watch, call = await client.watch(prefix=prefix, prev_kv=True), watch_prefix(channel, prefix, prev_kv=True)
        start = watch.position
        await read_batch(call)
        revision = (await client.delete(prefix=prefix)).revision
        batches = {"the watch": await watch.poll_revision(TIMEOUT_S), "the Watch RPC": []}
        async with asyncio.timeout(TIMEOUT_S):
            while not batches["the Watch RPC"]:
                batches["the Watch RPC"], _ = await read_batch(call)
        for member in cluster:  # A node that has not been watched reads the revision from its history.
            async with cluster.client(timeout=TIMEOUT_S, balancer={member.endpoint: 1e9}) as late:
                replay = late.watch(prefix=prefix, after=start, prev_kv=True)
                batches[f"the replay from {member.name}"] = await replay.poll_revision(TIMEOUT_S)
    expected = [("delete", key, revision, value) for key, value in values.items()]
    for name, batch in batches.items():
        found = [(event.kind, event.key, event.revision, event.prev and event.prev.value) for event in batch]
        is_whole = found == expected
        assert is_whole, f"the first batch of {name} has {len(found)} events, which are not the {keys} deletes"
    return {"events in the first batch": {name: len(batch) for name, batch in batches.items()}}


@asynccontextmanager
async def _watcher_process(member, prefix, events):
    """Start `workloads/watcher.py`, and yield its process once it is watching."""
    module = "tests.e2e.workloads.watcher"
    command = (*KILL_WITH_PARENT, sys.executable, "-m", module, member.endpoint, prefix, str(events))
    process = await asyncio.create_subprocess_exec(*command, env=environment(), stdout=asyncio.subprocess.PIPE)
    try:
        assert await process.stdout.readline() == b"\n", "the watcher process did not start its watch"
        yield process
    finally:
        if not process.stdout.at_eof():
            with suppress(ProcessLookupError):
                process.kill()
        await process.wait()


def _resident_mib(member):
    return int(Path(f"/proc/{member.pid}/status").read_text().partition("VmRSS:")[2].split()[0]) / 1024
