"""Shared code of the benchmarks: alternating rounds, their figures, and the format of a result.

The machine's speed varies from minute to minute. Each round therefore measures every side of a comparison, and a ratio
is always taken within one round. A result keeps the figures of all rounds, so that a table can show their range.
"""

import argparse
import asyncio
import json
import math
import statistics
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from time import perf_counter

from bench import options
from bench.histogram import Histogram

OSTRAKA = "Ostraka"
ETCD = "etcd"
RATE = "per s"
P50 = "p50 ms"
P99 = "p99 ms"
WARM_UP_S = 0.2


type Sample = Mapping[str, float]
"""The figures of one side in one round, by name."""

type Rounds = dict[str, dict[str, list[float]]]
"""The measurements of one load: for each side and each figure, one value per round."""


def alternate[Side](load: str, sides: Mapping[str, Side], measure: Callable[[Side], Sample], rounds: int) -> Rounds:
    """Measure each side once per round, and show the progress. The order of the sides reverses after every round."""
    found: Rounds = {}
    for number in range(rounds):
        for name in list(sides)[:: -1 if number % 2 else 1]:
            record(found, name, measure(sides[name]))
    for name, figures in found.items():
        summary = ", ".join(f"{spread(values)} {figure}" for figure, values in figures.items())
        print(f"{load}, {name}: {summary}", file=sys.stderr, flush=True)
    return found


def record(rounds: Rounds, side: str, sample: Sample) -> None:
    """Append one round of one side."""
    for figure, value in sample.items():
        rounds.setdefault(side, {}).setdefault(figure, []).append(round(value, 3))


def ratios(rounds: Rounds, side: str = OSTRAKA, base: str = ETCD, figure: str = RATE) -> list[float]:
    """Return a figure of `side` divided by that of `base`, for each round."""
    return [one / other for one, other in zip(rounds[side][figure], rounds[base][figure], strict=True)]


def is_clear(of_rounds: Sequence[float]) -> bool:
    """Return whether the ratios of all rounds agree on which side is ahead."""
    return min(of_rounds) > 1 or max(of_rounds) < 1


def number(value: float) -> str:
    """Format a measurement with three significant digits, and at most two decimals."""
    if not value:
        return "0"
    decimals = min(2, 2 - math.floor(math.log10(abs(value))))
    return f"{round(value, decimals):,.{max(0, decimals)}f}"


def spread(values: Sequence[float]) -> str:
    """Format the median of the rounds, followed by their range if there are several."""
    median = number(statistics.median(values))
    return f"{median} {_range(values)}" if len(values) > 1 else median


def verdict(of_rounds: Sequence[float]) -> str:
    """Format ratios like `spread`, but without a median if the rounds disagree on which side is ahead."""
    return spread(of_rounds) if is_clear(of_rounds) else f"unclear {_range(of_rounds)}"


def _range(values: Sequence[float]) -> str:
    return f"({number(min(values))}\N{EN DASH}{number(max(values))})"


async def closed_loop(
    call: Callable[[int], Awaitable[object]], callers: int, seconds: float, warm_up_s: float = WARM_UP_S
) -> Sample:
    """Repeat `call` from concurrent tasks, which pass their number to it. Return the rate and the latencies.

    The latencies include the calls that complete after the measured time, because those may be the slowest.
    """
    latencies = Histogram()
    completed = 0
    start = perf_counter() + warm_up_s

    async def repeat(caller: int) -> None:
        nonlocal completed
        while (began := perf_counter()) < start + seconds:
            await call(caller)
            if (now := perf_counter()) >= start:
                latencies.record(now - began)
                completed += now < start + seconds

    await asyncio.gather(*map(repeat, range(callers)))
    return {RATE: completed / seconds, P50: 1000 * latencies.at(0.5), P99: 1000 * latencies.at(0.99)}


def parser(
    module: str, description: str | None, *, rounds: int, seconds: float | None = None
) -> argparse.ArgumentParser:
    """Return the argument parser of a benchmark. `rounds` and `seconds` are the defaults of these two options."""
    result = argparse.ArgumentParser(
        prog=f"python -m bench.{module}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = result.add_argument
    add("--rounds", type=options.count, default=rounds, help="number of rounds (default: %(default)s)")
    if seconds is not None:
        add("--seconds", type=options.seconds, default=seconds, help="length of each run (default: %(default)s)")
    return result


def publish(arguments: argparse.Namespace, loads: Mapping[str, Rounds], versions: Mapping[str, str] = {}) -> None:
    """Print a benchmark's result as one line of JSON. `versions` has those of the other programs that took part."""
    print(json.dumps({"setup": vars(arguments), "versions": versions, "loads": loads}))
