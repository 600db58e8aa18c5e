"""Fuzzes the built-in RPC engine in one process, guided by coverage. It needs the package `atheris`.

    python -m tests.fuzz.guided --seconds 3600

It stops at the first failure, and prints a command that reproduces it.
"""

import argparse
import sys
from pathlib import Path
from random import Random

import atheris

with atheris.instrument_imports(include=["ostraka_server"]):
    from tests.fuzz.from_connections import NAME, SEPARATOR, STEPS_MAX, run_script, samples
from tests.fuzz.minimise import minimise

CASE_BYTES_MAX = 2048


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.guided", description=__doc__)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--corpus", type=Path, default=Path("build/fuzz"), help="keeps the cases for later runs")
    given = parser.parse_args()
    given.corpus.mkdir(parents=True, exist_ok=True)
    for number, sample in enumerate(samples()):
        (given.corpus / f"sample-{number}").write_bytes(sample)
    options = {
        "max_total_time": given.seconds,
        "max_len": CASE_BYTES_MAX,
        "timeout": 60,
        "artifact_prefix": f"{given.corpus}/",
        "print_final_stats": 1,
    }
    arguments = [sys.argv[0], str(given.corpus), *(f"-{name}={value}" for name, value in options.items())]
    atheris.Setup(arguments, _run, custom_mutator=_mutate, custom_crossover=_cross)
    atheris.Fuzz()


def _run(script: bytes) -> None:
    try:
        run_script(script)
    except Exception:
        sys.stderr.write(f"To reproduce: python -m tests.fuzz again {NAME!r} {minimise(script, _fails).hex()}\n")
        raise


def _fails(script: bytes) -> bool:
    try:
        run_script(script)
    except Exception:
        return True
    return False


def _mutate(script: bytes, size_max: int, seed: int) -> bytes:
    """Copy or remove a step, or let libFuzzer mutate one."""
    random, steps = Random(seed), script.split(SEPARATOR)
    at, choice = random.randrange(len(steps)), random.random()
    if choice < 0.15:
        steps.insert(random.randint(0, len(steps)), steps[at])
    elif choice < 0.3:
        del steps[at]
    else:
        steps[at] = atheris.Mutate(steps[at], len(steps[at]) + 16)
    return SEPARATOR.join(steps[:STEPS_MAX])[:size_max]


def _cross(script: bytes, other: bytes, size_max: int, seed: int) -> bytes:
    """Insert a few steps of another script."""
    random, steps, others = Random(seed), script.split(SEPARATOR), other.split(SEPARATOR)
    at, start = random.randint(0, len(steps)), random.randrange(len(others))
    steps[at:at] = others[start : start + random.randint(1, 3)]
    return SEPARATOR.join(steps[:STEPS_MAX])[:size_max]


if __name__ == "__main__":
    main()
