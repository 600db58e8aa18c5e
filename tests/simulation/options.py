"""The command line of `python -m tests.simulation`."""

import argparse
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom

from tests.simulation.excerpt import Excerpt, parse_keep, parse_without
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.swarm import Size, Unit
from tests.simulation.tiers import DEFAULT_TIER, TIERS

ALL = "all"
SEEDS = 1 << 40
"""The default first seed is drawn from below this number."""
OF_ONE_SEED = ("trace", "diagram", "keep", "without", "seconds", "members", "load")


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments, and exit if they are invalid. `tiers` and `size` in the result specify what to run."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument(
        "--tier", choices=(*TIERS, ALL), default=DEFAULT_TIER, help="what to run (default: %(default)s)"
    )
    parser.add_argument(
        "--mutant",
        choices=MUTANTS,
        metavar="NAME",
        help="insert the seeded bug with this name (see mutants/registry.py)",
    )
    parser.add_argument("--processes", type=int, help="number of worker processes (default: one per core)")
    parser.add_argument(
        "--diagrams",
        type=Path,
        default=Path("build/simulation"),
        help="directory for the diagrams of failing runs (default: %(default)s)",
    )
    _add_campaign(parser.add_argument_group("many seeds"))
    _add_single(parser.add_argument_group("one seed"))
    options = parser.parse_args(arguments)
    given = [name for name in OF_ONE_SEED if getattr(options, name) != parser.get_default(name)]
    if given and options.seed is None:
        parser.error(f"--{given[0]} needs --seed")
    options.tiers = tuple(TIERS) if options.tier == ALL else (options.tier,)
    if options.seed is not None and options.tier == ALL:
        parser.error("--seed needs one tier")
    if options.first is None:
        options.first = SystemRandom().randrange(SEEDS)
    options.size = _size(options)
    options.excerpt = Excerpt(options.keep, options.without, options.seconds, options.members, options.load)
    return options


def _add_campaign(group: argparse._ArgumentGroup) -> None:
    size = group.add_mutually_exclusive_group()
    size.add_argument("--seeds", type=int, default=300, help="number of seeds per tier (default: %(default)s)")
    size.add_argument("--hours", type=float, help="run until this number of cluster-hours has been simulated")
    size.add_argument("--cpu-minutes", type=float, help="run until this amount of CPU time has been used")
    group.add_argument("--first", type=int, help="first seed (default: random)")
    group.add_argument("--json", action="store_true", help="end with a line of JSON: passed, figures")


def _add_single(group: argparse._ArgumentGroup) -> None:
    group.add_argument("--seed", type=int, help="run only this seed")
    group.add_argument("--trace", action="store_true", help="print every event")
    group.add_argument("--diagram", action="store_true", help="draw a diagram even if the run passes")
    group.add_argument("--keep", type=parse_keep, metavar="N,...", help="only these injected faults, or `none`")
    group.add_argument(
        "--without", type=parse_without, metavar="FAULT,...", default=frozenset(), help="disable these lasting faults"
    )
    group.add_argument("--seconds", type=float, help="end the faults after this number of seconds")
    group.add_argument("--members", type=int, help="number of members")
    group.add_argument("--load", type=float, help="fraction of the drawn load")


def _size(options: argparse.Namespace) -> Size:
    if options.cpu_minutes:
        return Size(options.cpu_minutes, Unit.CPU_MINUTES)
    if options.hours:
        return Size(options.hours, Unit.HOURS)
    return Size(options.seeds, Unit.SEEDS)
