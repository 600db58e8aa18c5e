"""A campaign of bit rot on the disks of stopped nodes.

In each case the node must recover, be repaired, or stop with an error that names the damaged file. No data may be lost.

scripts/soak.py runs `python -m tests.simulation.stack.scenarios.bit_rot_campaign --cases 2100`. The last line of
output is a JSON object with the keys `passed` and `figures`.
"""

import argparse
import json
import logging
import sys
import traceback
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from enum import StrEnum
from math import ceil
from random import Random

from ostraka.errors import OutcomeUnknown
from ostraka_server.base.config import Log, Store
from ostraka_server.replica.disk.log import LogCorrupt
from ostraka_server.replica.disk.store import DamagedStore, MemoryFactory, Owner, StoreError
from ostraka_server.replica.disk.store import Store as OpenStore
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SHARDS
from ostraka_server.rules.commands.results import Rejected
from tests.server.rules.machine.bases import empty, ranged
from tests.simulation.stack.simulator.bit_rot import Decay, Target, draw
from tests.simulation.stack.simulator.cluster import Cluster, KiB, run
from tests.simulation.stack.simulator.host import Host

CASES_PER_RUN = 30
KEYS = 40
VALUE_BYTES_MAX = 3000
PAST_CHECKED = 5
"""The number of past revisions that are read on each node after each case."""

COLD = Store(flush_interval_ms=50, cache_bytes=0)
"""Disables the cache, so that the checks read from the stores."""

FULL_LOG = Log(segment_bytes=512 * KiB)
SHORT_LOG = Log(segment_bytes=512 * KiB, retain_entries=40)
"""With this log, a damaged store can be restored only from other nodes."""


class Ending(StrEnum):
    """The outcome of a case: the damage was harmless, it was repaired, or the node stopped and reported it."""

    RECOVERED = "recovered"
    REPAIRED = "repaired"
    REFUSED = "refused"


Tally = Counter[tuple[Target, Ending]]


def run_cases(seed: int, cases: int, tally: Tally) -> None:
    """Run cases one by one on one cluster, each from intact replicas. Raise `AssertionError` if data is lost."""

    async def scenario(cluster: Cluster) -> None:
        rot = Rot(cluster, Random(f"{seed} rot"))
        for number in range(cases):
            target, decay, ending = await rot.case(number)
            tally[target, ending] += 1
            cluster.trace.note(f"{decay}: {ending}")

    run(scenario, seed=seed, store=COLD, log=SHORT_LOG if seed % 2 else FULL_LOG)


class Rot:
    """Runs the cases on one cluster, and records the acknowledged writes."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster = cluster
        self._random = random
        self._client = cluster.client(timeout=20.0)
        self._acknowledged: dict[bytes, bytes] = {}
        self._past: dict[int, dict[bytes, bytes]] = {}
        """The acknowledged contents at each revision."""

    async def case(self, number: int) -> tuple[Target, Decay, Ending]:
        """Damage one file of one node, and start it again."""
        cluster, random = self._cluster, self._random
        await self._write(4)
        await cluster.sleep(random.uniform(0.0, 0.2))
        node = random.choice(cluster.nodes)
        cluster_id = node.up.replicas.cluster
        await _end(node, random)
        # An early power loss can leave no store.
        targets = list(Target) if node.disk.images else [Target.SEGMENT, Target.MARK]
        decay = draw(node.disk, random.choice(targets), random)
        damaged_store = decay.target is Target.STORE and _is_damaged(decay.after, cluster_id, node, int(decay.name))
        decay.apply(node.disk)
        if decay.target is Target.STORE:
            cluster.watch.store_struck(node.name, int(decay.name))
        await self._write(2)
        node.start()
        try:
            await cluster.until_serves(node)
        except (LogCorrupt, StoreError) as rejection:
            ending = Ending.REFUSED
            if decay.culprit not in str(rejection):
                raise AssertionError(f"the node's error does not name {decay}") from rejection
            decay.heal(node.disk)
            node.start()
            await cluster.until_serves(node)
        else:
            faulty = any(group.faulty for group in node.up.replicas.log.recovered.values())
            ending = Ending.REPAIRED if faulty or damaged_store else Ending.RECOVERED
        await self._check(f"case {number}, {node.name}, {decay}, {ending}")
        return decay.target, decay, ending

    async def _write(self, puts: int) -> None:
        for _ in range(puts):
            key = b"key %d" % self._random.randrange(KEYS)
            value = self._random.randbytes(self._random.randrange(VALUE_BYTES_MAX))
            while self._acknowledged.get(key) != value:
                with suppress(OutcomeUnknown):  # It was sent to the stopped node. The next leader decides it.
                    put = await self._client.put(key, value)
                    self._acknowledged[key] = value
                    self._past[put.revision] = dict(self._acknowledged)

    async def _check(self, case: str) -> None:
        """Check that every replica has all acknowledged data, and that the logs agree."""
        await self._cluster.until_caught_up(30.0)
        for node in self._cluster.nodes:
            found = ranged(node.up.group.machine, b"\0", b"\0", bytes_max=1 << 30)
            assert {row.key: row.value for row in found.rows} == self._acknowledged, f"{case}: lost on {node.name}"
            self._check_past(node, case)
        for number in SHARDS:
            payloads = [_logged(node, number) for node in self._cluster.nodes]
            for one in payloads:
                for other in payloads:
                    assert all(one[slot] == other[slot] for slot in one.keys() & other.keys()), f"{case}: logs differ"
        self._replay(case)

    def _check_past(self, node: Host, case: str) -> None:
        """Check past revisions, most of which were flushed before the damage."""
        for revision in self._random.sample(sorted(self._past), min(PAST_CHECKED, len(self._past))):
            rows = node.up.group.machine.rows_at(revision)
            assert not isinstance(rows, Rejected), f"{case}: revision {revision} is rejected on {node.name}"
            with rows.scan(b"", None, values=True) as found:
                rows_then = {row.key: row.value for row in found}
            assert rows_then == self._past[revision], f"{case}: revision {revision} is lost on {node.name}"

    def _replay(self, case: str) -> None:
        """Check that replaying each untruncated log yields the acknowledged data."""
        for node in self._cluster.nodes:
            payloads = _logged(node, FIRST_GROUP)
            if 1 in payloads:
                machine = empty()
                for slot in sorted(payloads):
                    machine.apply(slot, payloads[slot])
                found = ranged(machine, b"\0", b"\0", bytes_max=1 << 30)
                assert {row.key: row.value for row in found.rows} == self._acknowledged, f"{case}: log of {node.name}"


async def _end(node: Host, random: Random) -> None:
    match random.choice(("stop", "kill", "power")):
        case "stop":
            await node.stop()
        case how:
            node.kill(power_loss=how == "power")


def _is_damaged(image: bytes, cluster: int, node: Host, group: int) -> bool:
    try:
        OpenStore.open(MemoryFactory(image), Owner(f"{cluster:016x}", node.name, group)).close()
    except DamagedStore:
        return True
    except StoreError:
        return False
    return False


def _logged(node: Host, group: int) -> dict[int, bytes]:
    """Return the payloads of the applied slots in a node's log, which must have no gap above its base."""
    log, through = node.up.replicas.log, node.up.replicas.groups[group].machine.applied_slot
    base = log.base(group)
    assert log.last_missing_slot(group, through) == base, f"{node.name} lacks slots of group {group}"
    return {entry.slot: entry.payload for entry in log.above(group, base) if entry.slot <= through}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the campaign and return the exit code. `arguments` defaults to the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.stack.scenarios.bit_rot_campaign", description=__doc__
    )
    parser.add_argument("--cases", type=int, default=2100)
    parser.add_argument("--first", type=int, default=0, help="seed of the first run")
    options = parser.parse_args(arguments)
    logging.disable()  # Hundreds of nodes would otherwise log their damage.
    tally: Tally = Counter()
    for seed in range(options.first, options.first + ceil(options.cases / CASES_PER_RUN)):
        try:
            run_cases(seed, min(CASES_PER_RUN, options.cases - tally.total()), tally)
        except Exception as error:
            traceback.print_exc()
            return _report(False, {"failing seed": seed, "failure": str(error), **figures(tally)})
    return _report(True, {**figures(tally), "lost": 0})


def figures(tally: Tally) -> dict[str, object]:
    """Return the number of cases for each kind of file, by outcome."""
    rows: dict[str, object] = {"cases": tally.total()}
    for target in Target:
        endings = ", ".join(f"{ending} {tally[target, ending]}" for ending in Ending)
        rows[target] = f"{sum(tally[target, ending] for ending in Ending)} ({endings})"
    return rows


def _report(passed: bool, figures: dict[str, object]) -> int:
    sys.stdout.write(json.dumps({"passed": passed, "figures": figures}) + "\n")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
