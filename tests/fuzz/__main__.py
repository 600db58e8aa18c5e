"""Runs a fuzzing campaign of any size. Half of the messages go to the decoders, and half to the Paxos core.

    python -m tests.fuzz --messages 2000000
    python -m tests.fuzz again 'replica message' 0a0b    repeat one decoder case
    python -m tests.fuzz life 1 44 3 17                  repeat one life with only these hostile messages

The last line of the output is a summary in JSON.
"""

import argparse
import json
import logging
import multiprocessing
import sys
from collections.abc import Iterator, Sequence
from functools import partial

from tests.fuzz.campaign import Tally, fuzz_decoders, fuzz_replicas, repeat_case
from tests.fuzz.lives import HOSTILE_MESSAGES, Life

SLICE = 10_000
"""The number of cases that a worker process takes at a time."""


def main(arguments: Sequence[str]) -> int:
    match arguments:
        case ("again", name, data):
            repeat_case(name, bytes.fromhex(data))
        case ("life", seed, number, *only):
            Life(int(seed), int(number)).run([int(each) for each in only] or None)
        case _:
            parser = argparse.ArgumentParser(
                prog="python -m tests.fuzz", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
            )
            parser.add_argument("--messages", type=int, default=20_000)
            parser.add_argument("--seed", type=int, default=1)
            parser.add_argument("--processes", type=int, default=multiprocessing.cpu_count())
            given = parser.parse_args(arguments)
            return _fuzz(given.seed, given.messages // 2, given.processes)
    return 0


def _fuzz(seed: int, messages: int, processes: int) -> int:
    """Send `messages` to the decoders and the same number to `step`, and return the exit status."""
    tally = Tally()
    with multiprocessing.Pool(processes, logging.disable) as pool:
        for part in pool.imap_unordered(_run, _parts(seed, messages)):
            tally.add(part)
            sys.stderr.write(f"\r{tally.cases.total()} messages, {len(tally.failures)} failures")
    rows = [f"{count:>9} {name}, {tally.rejected[name]} rejected" for name, count in sorted(tally.cases.items())]
    figures = {"messages": tally.cases.total(), "kinds": len(rows), "failures": len(tally.failures)}
    summary = json.dumps({"passed": not tally.failures, "figures": figures})
    sys.stdout.write("\n".join(("", *rows, *tally.failures.values(), summary)) + "\n")
    return 1 if tally.failures else 0


def _parts(seed: int, messages: int) -> Iterator[partial[Tally]]:
    for first in range(0, messages, SLICE):
        last = min(first + SLICE, messages)
        yield partial(fuzz_decoders, seed, range(first, last))
        yield partial(fuzz_replicas, seed, range(first // HOSTILE_MESSAGES, last // HOSTILE_MESSAGES))


def _run(part: partial[Tally]) -> Tally:
    return part()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
