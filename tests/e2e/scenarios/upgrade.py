"""Rolling upgrades and downgrades between the previous release and today's code, one node at a time and under load.

Half of the callers use the SDK of the old release, and half use today's. Both also run `FeatureLoad`, and every call
must complete in time. Real records are loaded by the old release and must be dumped unchanged by the command line of
either release. Finally the upgrade is finished, after which the old release must refuse to start.
"""

import asyncio
import filecmp
import json
import random
import signal
import sys
from contextlib import asynccontextmanager
from hashlib import sha256

from ostraka._protocol.releases import RELEASES
from ostraka_server.base.levels import HIGHEST
from ostraka_server.replica.disk.store.database import CHECKSUM_BYTES
from tests.e2e.commands import output, run
from tests.e2e.harness import configured, data_replica, until
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.polling import HANG_S
from tests.e2e.scenarios.real_data import write_cities
from tests.e2e.workloads.load import BACKGROUND_PAUSE_S
from tests.upgrade import releases

TODAY = ()
"""The command prefix that runs today's code."""
REFUSED = 4
CALL_SECONDS_MAX = 5.0
"""The limit on each call of a timed run. It is the SDK's default timeout."""
CATCH_UP_SECONDS_MAX = 120.0
"""A restarted node may need a snapshot of every shard, and each snapshot starts a process that verifies it."""
SHORT_LOG = "\n[log]\nretain_entries = 20\n[store]\nflush_interval_ms = 500\n"
FEATURES = {"append", "transfer", "lease", "lock", "read_position", "split"}


async def rolls(directory, rounds, callers, records_max=None, *, short_log=False, pause_s=0.0, timed=False):
    """Run `rounds` upgrades and downgrades, and return figures. Raises AssertionError if a write is lost or a call gets
    no response.

    With `short_log`, a restarted node installs a snapshot from a node of the other release. `timed` also limits the
    duration of each call.
    """
    directory.mkdir()
    old = releases.install(releases.wheel(releases.PREVIOUS), directory / "old")
    records = write_cities(directory / "cities.jsonl", records_max)
    runs = dict.fromkeys(("n1", "n2", "n3"), old)
    reports = []
    settings = SHORT_LOG * short_log
    with configured(directory / "cluster", wrapper=lambda node: runs[node.name], settings=settings) as cluster:
        cluster.start()
        async with cluster.client() as client:
            await cluster.until_ready(client)
            mixed = _MixedCluster(cluster, client, runs, directory)
            assert await mixed.releases() == {RELEASES[releases.PREVIOUS]}
            await mixed.ostraka(old, "load", str(directory / "cities.jsonl"))
            large_values = _LargeValues(client)
            for number, release in enumerate((TODAY, old) * rounds):
                before = mixed.snapshots()
                async with (
                    callers_of_both_releases(cluster, str(number), callers, old, reports, pause_s, timed=timed),
                    large_values.written(),
                ):
                    await mixed.switch_to(release, by_snapshot=short_log)
                    await mixed.check_cities(release)
                await replicas_agree(cluster, client)
                assert mixed.snapshots() > before or not short_log, "no node installed a snapshot"
            async with (
                callers_of_both_releases(cluster, "last", callers, old, reports, pause_s, timed=timed),
                large_values.written(),
            ):
                await mixed.switch_to(TODAY)
                await mixed.finish(old)
                await mixed.check_cities(old)
            await replicas_agree(cluster, client)
    assert all(set(each["completed"]) == FEATURES for each in reports)
    # Only a split has no session, so any other unknown outcome means a long outage.
    assert all(set(each["unknown"]) <= {"split"} for each in reports), reports
    return {
        "records": records,
        "rounds": rounds,
        "calls": sum(each["calls"] for each in reports),
        "slowest call s": max(each["slowest s"] for each in reports),
    }


async def rolls_through_snapshots(directory):
    """Run one upgrade and downgrade under a light load, in which each release installs a snapshot from the other."""
    return await rolls(directory, rounds=1, callers=4, records_max=2000, short_log=True, pause_s=BACKGROUND_PAUSE_S)


class _LargeValues:
    """Overwrites a large value in bursts, so that most versions end before they are flushed."""

    KEY = "!large"

    def __init__(self, client):
        self._client = client
        self._values = {}
        self._random = random.Random(0)

    @asynccontextmanager
    async def written(self):
        """Write during the block. Then read the versions of this block and of the previous one."""
        earlier = self._values
        self._values = {}
        has_ended = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._write(has_ended))
            yield
            has_ended.set()

        assert self._values
        for revision, value in (earlier | self._values).items():
            found = await self._client.get(self.KEY, revision=revision, timeout=30)
            assert found.value == value

    async def _write(self, has_ended):
        while not has_ended.is_set():
            for _ in range(3):
                value = self._random.randbytes(50_000)
                result = await self._client.put(self.KEY, value, timeout=30)
                self._values[result.revision] = value
            await asyncio.sleep(1)


class _MixedCluster:
    """A cluster that stores the cities, and whose nodes run the releases given in `runs`."""

    def __init__(self, cluster, client, runs, directory):
        self._cluster = cluster
        self._client = client
        self._runs = runs
        self._directory = directory

    async def switch_to(self, release, *, by_snapshot=False):
        """Restart the nodes one by one with a release, the leader last. The first is killed, the others are stopped.

        With `by_snapshot`, the first node stays down until the others have truncated the entries that it lacks.
        """
        leader = await self._cluster.leader(self._client)
        for number, member in enumerate(sorted(self._cluster, key=lambda each: each is leader)):
            await end_node(member, signal.SIGTERM if number else signal.SIGKILL)
            if by_snapshot and not number:
                await self._write_until_truncated(leader)
            await self._start(member, release)

    async def _write_until_truncated(self, leader):
        slot = data_replica(await self._client.status(leader.endpoint)).decided_through

        async def is_truncated():
            for _ in range(10):
                await self._client.put("!", "", timeout=30)  # This key is in the first shard.
            return self._cluster.has_truncated(slot)

        await until(is_truncated, "the running nodes have truncated their logs")

    async def finish(self, old):
        """Finish the upgrade. The old release must then reject a killed node's stores, and not modify them."""
        member = self._cluster["n3"]

        async def raised():
            replicas = (await self._client.status(member.endpoint)).replicas
            return all(replica.feature_level == HIGHEST for replica in replicas)

        await self.ostraka(TODAY, "upgrade", "--finish")
        await until(raised, f"the highest feature level on {member.name}")
        if releases.PREVIOUS == HIGHEST:
            return

        async def converted():
            return all(map(_has_page_checksums, _store_files(member)))

        await until(converted, f"the stores of {member.name} are converted", CATCH_UP_SECONDS_MAX)
        await end_node(member, signal.SIGKILL)  # The old release must not copy the WALs that this leaves.
        before = _stores(member)
        command = (*old, sys.executable, "-m", "ostraka_server", "--config", str(member.node.config_file))
        result = await asyncio.to_thread(run, *command)
        assert result.returncode == REFUSED, result.stderr
        assert "identity.json has format 2" in result.stderr
        assert _stores(member) == before
        await self._start(member, TODAY)

    async def _start(self, member, release):
        self._runs[member.name] = release
        member.start()
        await self._cluster.until_ready(self._client, CATCH_UP_SECONDS_MAX)

    def snapshots(self):
        """Return the number of snapshots installed so far."""
        return sum(member.log_text().count("snapshot installed") for member in self._cluster)

    async def ostraka(self, release, *arguments):
        """Run a release's command line. A node would disconnect the test's client if this blocked the event loop."""
        endpoints = f"--endpoints={','.join(self._cluster.endpoints)}"
        return await asyncio.to_thread(output, *release, sys.executable, "-m", "ostraka", endpoints, *arguments)

    async def releases(self):
        """Return the releases of the nodes, as today's command line names them, without a patch number."""
        nodes = json.loads(await self.ostraka(TODAY, "upgrade", "--json"))["nodes"]
        return {".".join(node["release"].split(".")[:2]) for node in nodes}

    async def check_cities(self, release):
        """Check that a dump by the release's command line equals the loaded cities."""
        loaded, dumped = self._directory / "cities.jsonl", self._directory / "dump.jsonl"
        await self.ostraka(release, "dump", "--prefix=city/", str(dumped))
        assert filecmp.cmp(loaded, dumped, shallow=False), f"{dumped} differs from {loaded}"


async def replicas_agree(cluster, client):
    """Wait until all replicas of each group have applied the same entries and have the same state digest."""

    async def same():
        statuses = [await client.status(member.endpoint) for member in cluster]
        replicas = [replica for status in statuses for replica in status.replicas]
        states = {(replica.group, replica.applied_slot, replica.state_digest) for replica in replicas}
        return len(states) == len({replica.group for replica in replicas})

    await until(same, "all replicas in the same state")


async def end_node(member, how):
    """Send SIGTERM or SIGKILL to a node, and check its exit code."""
    member.signal(how)

    async def ended():
        return member.has_exited

    await until(ended, f"{member.name} ends")
    assert member.wait() == (0 if how == signal.SIGTERM else -how)


def _store_files(member):
    return (member.node.directory / "data").glob("*.db")


def _has_page_checksums(store):
    """Return whether SQLite's header reserves space in each page."""
    with store.open("rb") as file:
        return file.read(21)[20:] == bytes([CHECKSUM_BYTES])


def _stores(member):
    """Return the hash of each store of a stopped node."""
    return {store.name: sha256(store.read_bytes()).hexdigest() for store in _store_files(member)}


@asynccontextmanager
async def callers_of_both_releases(cluster, name, count, old, reports, pause_s, *, timed):
    """Run callers with the SDKs of both releases during the block, and append their figures to `reports`."""
    sdks = {f"{name} old": old, f"{name} today": TODAY}
    timeout_s = CALL_SECONDS_MAX if timed else HANG_S
    options = f"--callers={count // 2}", f"--pause={pause_s}", f"--timeout={timeout_s}"
    started = [await _start_callers(cluster, each, release, options) for each, release in sdks.items()]
    try:
        yield
        ended = await asyncio.gather(*map(_end_callers, started))
    except BaseException:
        for process in started:
            if process.returncode is None:
                process.kill()
        raise
    for figures in ended:
        assert not figures["errors"], "\n".join((f"calls under {figures['prefix']!r} failed:", *figures["errors"]))
        assert figures["slowest s"] <= timeout_s, f"{name}: {figures}"
        reports.append(figures)


async def _start_callers(cluster, name, release, options):
    """Start callers in a separate process, and return it once they are sending requests."""
    options += (f"--prefix={name}/", f"--keep={cluster.directory / name}.jsonl")
    command = (
        *KILL_WITH_PARENT,
        *release,
        sys.executable,
        "-m",
        "tests.e2e.workloads.caller",
        *options,
        *cluster.endpoints,
    )
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, env=environment(), stdin=pipe, stdout=pipe)
    sdk = json.loads(await process.stdout.readline())["sdk"]
    assert (str(cluster.directory.parent) in sdk) == bool(release), (
        f"the callers started with the prefix {release} use the SDK {sdk}"
    )
    return process


async def _end_callers(process):
    """Stop the callers, and return their figures."""
    printed, _ = await process.communicate(b"")  # This closes its standard input.
    assert process.returncode == 0, "the callers found a lost write or a wrong result: see their output"
    return json.loads(printed)
