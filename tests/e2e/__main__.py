"""Runs one end-to-end scenario at full size, as a part of `make soak`: `python -m tests.e2e PART [NAME=NUMBER...]`.

A scenario that passes prints its figures as JSON on the last line. One that fails keeps its directory.
"""

import argparse
import asyncio
import json
import random
import shutil
import sys
import tempfile
from collections.abc import Coroutine
from functools import partial
from pathlib import Path

from tests.e2e.scenarios.catch_up import catch_up_from_snapshot
from tests.e2e.scenarios.clean_clone import clean_clone
from tests.e2e.scenarios.compaction import compacts_under_load
from tests.e2e.scenarios.competing_clients import verifies_despite_competitors
from tests.e2e.scenarios.idle import idle
from tests.e2e.scenarios.kills import Victims, kill_rounds
from tests.e2e.scenarios.level_off import levels_off
from tests.e2e.scenarios.many_keys import holds_many_keys
from tests.e2e.scenarios.membership import replace_every_node
from tests.e2e.scenarios.overload import survives_overload
from tests.e2e.scenarios.power_loss import survives_power_losses
from tests.e2e.scenarios.real_data import load_kill_dump
from tests.e2e.scenarios.region_loss import survives_region_loss
from tests.e2e.scenarios.scale_out import grow_and_shrink
from tests.e2e.scenarios.splits import splits_and_kills
from tests.e2e.scenarios.steady_writes import LOADS, stores_level_off
from tests.e2e.scenarios.stop import stops_and_transfers
from tests.e2e.scenarios.traced import traced_writes
from tests.e2e.scenarios.txns import die_between_steps
from tests.e2e.scenarios.upgrade import rolls
from tests.e2e.scenarios.watch_faults import follow_through_faults
from tests.e2e.scenarios.watch_sizes import large_delete, many_watchers, on_new_cluster, stopped_consumers

SEED = random.getrandbits(32)

PARTS = {
    "kill-leader": partial(kill_rounds, victims=Victims.LEADER, rounds=20, writes=20_000, timed=True),
    "kill-random": partial(kill_rounds, victims=Victims.RANDOM, rounds=20, writes=20_000),
    "kill-all": partial(kill_rounds, victims=Victims.ALL, rounds=20, writes=20_000),
    "durability": partial(traced_writes, writes=5000),
    "power-loss": partial(survives_power_losses, of_a_kind=500),
    "real-data": partial(load_kill_dump),
    "region-loss": partial(survives_region_loss, keys=100_000, cuts=12, timed=True),
    "idle": partial(idle, settle_seconds=60, window_seconds=30),
    "stop": partial(stops_and_transfers, rounds=10, writes=20_000, timed=True),
    "away": partial(catch_up_from_snapshot, writes=100_000, timed=True),
    "many-keys": partial(holds_many_keys, keys=1_000_000),
    "compaction": partial(compacts_under_load, revisions=1_000_000),
    "level-off": partial(levels_off, steps=90, clients=16),
    **{f"steady-{load}": partial(stores_level_off, load=load, seconds=480, nodes=3) for load in LOADS},
    "overload": partial(survives_overload, seconds=60),
    "competitors": partial(verifies_despite_competitors, seconds=180),
    "upgrade": partial(rolls, rounds=3, callers=100, timed=True),
    "replace-nodes": partial(replace_every_node, rounds=5, callers=100, timed=True),
    "grow-shrink": partial(grow_and_shrink, rounds=3, callers=100, timed=True),
    "splits": partial(splits_and_kills, callers=100, seconds=240, seed=SEED),
    "txns": partial(die_between_steps, callers=30, deaths=80, seed=SEED),
    "watch-faults": partial(follow_through_faults, kills=20, seed=SEED),
    "watch-many": partial(on_new_cluster, scenario=many_watchers, watchers=1000, events=1000),
    "watch-stopped": partial(on_new_cluster, scenario=stopped_consumers, puts=6000, seconds=60),
    "watch-delete": partial(on_new_cluster, scenario=large_delete, keys=20_000, value_bytes=100),
    "clean-clone": partial(clean_clone),
}
"""Each scenario with its arguments, except for the directory in which it runs."""


def override(text: str) -> tuple[str, int]:
    name, _, number = text.partition("=")
    return name, int(number)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e", description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("overrides", nargs="*", type=override, metavar="NAME=NUMBER", help="such as rounds=2 or seed=7")
    options = parser.parse_args()
    scenario = partial(PARTS[options.part], **dict(options.overrides))
    sys.stderr.write(" ".join([options.part, *(f"{name}={value}" for name, value in scenario.keywords.items())]) + "\n")
    parent = Path(tempfile.mkdtemp(prefix=f"ostraka-{options.part}-"))
    try:
        result = scenario(parent / "run")
        figures = asyncio.run(result) if isinstance(result, Coroutine) else result
    except Exception as error:
        error.add_note(f"The logs and data directories are kept in {parent}")
        raise
    shutil.rmtree(parent)
    sys.stdout.write(json.dumps(figures) + "\n")


if __name__ == "__main__":
    main()
