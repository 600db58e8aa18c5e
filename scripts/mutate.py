"""Checks whether the quick tests notice a wrong line, on a random sample of the lines that changed since a commit.

It tests the last commit, in a clone in build/mutate. An interrupted run continues where it stopped.

Cosmic Ray starts one fixed test command for every mutant, and the quick tier takes minutes. mutmut selects mutants and
tests by function instead of by line, and skips properties and most other decorated functions.
"""

import argparse
import hashlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from scripts.mutation_runs import Outcome, run_forked
from scripts.mutations import MutatedModules

SOURCE_FOLDERS = ["cli", "client", "server"]
DIRECTORY = Path(__file__).resolve().parent.parent / "build" / "mutate"
UNMUTATED_TIMEOUT_SECONDS = 60.0
HANG_SECONDS = 4.0
HANG_FACTOR = 4
"""A test hangs if it takes HANG_SECONDS more than this multiple of its usual time."""

OTHER_PACKAGE_FACTOR = 10
"""The tests of other packages are ordered as if they were this much slower, because they kill fewer mutants."""


def git(*arguments: str | Path) -> str:
    return subprocess.run(["git", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def enter_clone(commit: str) -> None:
    """Check out a commit in the clone, and make this process and its children import from there."""
    clone = DIRECTORY / "clone"
    if not clone.exists():
        git("clone", "--quiet", "--shared", "--no-checkout", ".", clone)
    os.chdir(clone)
    git("checkout", "--quiet", "--force", "--detach", commit)

    sources = [*(str(clone / folder) for folder in SOURCE_FOLDERS), str(clone)]
    sys.path[:0] = sources
    os.environ["PYTHONPATH"] = os.pathsep.join(sources)


def changed_lines(since: str, paths: list[str]) -> dict[str, set[int]]:
    """Return the numbers of the added and changed lines of each module, except for generated modules."""
    lines: dict[str, set[int]] = defaultdict(set)
    path = ""
    for line in git("diff", "--unified=0", "--no-prefix", "--no-ext-diff", since, "HEAD", "--", *paths).splitlines():
        if line.startswith("+++ "):
            path = line.removeprefix("+++ ")
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))? @@", line):
            first = int(hunk[1])
            lines[path].update(range(first, first + int(hunk[2] or 1)))
    return {path: lines[path] for path in lines if path.endswith(".py") and not re.search("_pb2|/generated/", path)}


def digest(parts: Iterable[object]) -> str:
    return hashlib.sha256(repr(list(parts)).encode()).hexdigest()[:12]


@cache
def version_of(test_file: Path) -> str:
    """Return a digest of a test module and of the helper modules next to it."""
    helpers = sorted(path for path in test_file.parent.glob("*.py") if not path.name.startswith("test_"))
    return digest(path.read_bytes() for path in (test_file, *helpers))


class Journal:
    """A dictionary that survives an interruption, as a file with one line of JSON for each assignment."""

    def __init__(self, name: str) -> None:
        self._path = DIRECTORY / f"{name}.jsonl"
        self._path.touch()
        self.entries: dict[str, Any] = dict(map(json.loads, self._path.read_text().splitlines()))

    def store(self, key: str, value: object) -> None:
        self.entries[key] = value
        with self._path.open("a") as file:
            print(json.dumps([key, value]), file=file)


class Campaign:
    """A pytest plugin that replaces the test loop. It maps mutations to tests, and then tests a sample of them."""

    def __init__(self, modules: MutatedModules, options: argparse.Namespace) -> None:
        self._switch = modules.switch
        self._mutations = modules.mutations
        self._options = options
        self._deadline = time.perf_counter() + 60 * options.minutes
        self._coverage = Journal(f"coverage-{digest(self._mutations)}")
        self._results = Journal(f"results-{digest(self._mutations)}-{git('rev-parse', '--short=12', 'HEAD')}")
        self._items: dict[str, pytest.Item] = {}
        self._usual: dict[str, Outcome] = {}
        """The outcome of each test without a mutation."""
        self._passes_alone: dict[str, bool] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        self._items = {item.nodeid: item for item in session.items}
        if self._map_coverage():
            self._test_sample()
        return True

    def _map_coverage(self) -> bool:
        """Run each test that is new or has changed, without a mutation. Return whether the time sufficed."""
        keys = {test: f"{test} {version_of(item.path)}" for test, item in self._items.items()}
        while missing := [self._items[test] for test, key in keys.items() if key not in self._coverage.entries]:
            with closing(run_forked(missing, self._switch, None, lambda _: UNMUTATED_TIMEOUT_SECONDS)) as outcomes:
                for done, outcome in enumerate(outcomes):
                    self._coverage.store(keys[outcome.test], asdict(outcome))
                    if done % 500 == 0:
                        print(f"Mapping coverage: {len(missing) - done} tests remain", flush=True)
                    if time.perf_counter() > self._deadline:
                        print("The time ended before the coverage was mapped. Run the command again to continue.")
                        return False

        for test, key in keys.items():
            self._usual[test] = Outcome(**self._coverage.entries[key])
            if not self._usual[test].has_passed:
                print(f"Ignoring {test}, which fails without a mutation")
        return True

    def _sample(self) -> list[int]:
        """Return one random mutation of each line, in random order."""
        by_line = defaultdict(list)
        for index, mutation in enumerate(self._mutations):
            by_line[mutation.path, mutation.line].append(index)

        rng = random.Random(self._options.seed)
        sample = [rng.choice(indexes) for indexes in by_line.values()]
        rng.shuffle(sample)
        print(f"Sampling from {len(sample)} lines with {len(self._mutations)} mutations, seed {self._options.seed}")
        return sample[: self._options.lines]

    def _test_sample(self) -> None:
        verdicts: Counter[str] = Counter()
        for index in self._sample():
            if time.perf_counter() > self._deadline:
                break
            verdict, reason = self._judge(index)
            verdicts[verdict] += 1
            print(f"{verdicts.total()} {verdict} {self._mutations[index]} ({reason})", flush=True)

        share = verdicts["killed"] / max(verdicts.total(), 1)
        print(f"Killed {share:.0%} of {verdicts.total()} mutants: {dict(verdicts)}")

    def _tests_for(self, index: int) -> list[str]:
        """Return the tests that reach a mutation, with fast and nearby tests first, and alternating between files."""
        package = Path(self._mutations[index].path).parent.name
        reaching = [usual for usual in self._usual.values() if usual.has_passed and index in usual.reached]
        seconds_by_file: dict[Path, float] = defaultdict(float)
        costs = {}
        for usual in sorted(reaching, key=lambda usual: usual.seconds):
            file = self._items[usual.test].path
            seconds_by_file[file] += usual.seconds
            costs[usual.test] = seconds_by_file[file] * (1 if package in file.parts else OTHER_PACKAGE_FACTOR)
        return sorted(costs, key=costs.__getitem__)

    def _judge(self, index: int) -> tuple[str, str]:
        """Return the verdict on a mutation, and the reason. Only tests without a stored result are run."""
        tests = self._tests_for(index)
        seconds = 0.0
        affordable = 0
        while affordable < len(tests) and seconds < self._options.seconds:
            seconds += self._usual[tests[affordable]].seconds
            affordable += 1

        passed, killer = self._results.entries.get(str(index), (0, None))
        while killer is None and passed < affordable:
            for outcome in run_forked(self._items_of(tests[passed:affordable]), self._switch, index, self._timeout):
                if outcome.has_passed or not self._is_reliable(outcome.test):
                    passed += 1
                else:
                    killer = outcome.test
            self._results.store(str(index), (passed, killer))

        if killer is not None:
            return "killed", killer
        if not tests:
            return "unreached", "it makes no difference in any test"
        return "survived" if passed == len(tests) else "undecided", f"{passed} of {len(tests)} tests passed"

    def _is_reliable(self, test: str) -> bool:
        """Return whether a test passes without a mutation, and without the tests that usually precede it."""
        if test not in self._passes_alone:
            [outcome] = run_forked(self._items_of([test]), self._switch, None, self._timeout)
            self._passes_alone[test] = outcome.has_passed
        return self._passes_alone[test]

    def _items_of(self, tests: list[str]) -> list[pytest.Item]:
        return [self._items[test] for test in tests]

    def _timeout(self, test: str) -> float:
        return HANG_SECONDS + HANG_FACTOR * self._usual[test].seconds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.mutate", description=__doc__)
    parser.add_argument("paths", nargs="*", default=SOURCE_FOLDERS, help="the folders or files to mutate")
    parser.add_argument("--since", required=True, help="mutate the lines that changed after this commit")
    parser.add_argument("--commit", default="HEAD", help="the commit to test")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample")
    parser.add_argument("--lines", type=int, help="the size of the sample; by default, as many as the time allows")
    parser.add_argument("--minutes", type=float, default=60, help="start no more tests after this time")
    parser.add_argument("--seconds", type=float, default=10, help="the test time after which a mutant is undecided")
    options = parser.parse_args()

    since = git("rev-parse", "--verify", options.since)
    enter_clone(git("rev-parse", "--verify", options.commit))
    modules = MutatedModules(changed_lines(since, options.paths))
    if not modules.mutations:
        parser.error(f"no line of a function has changed since {options.since} in {', '.join(options.paths)}")
    sys.meta_path.insert(0, modules)

    # The smoke test's nodes are other processes, which are not mutated. `run_forked` replaces pytest's timeouts.
    arguments = ["--tier=quick", "-m", "not smoke", "-qq", "--tb=no", "--assert=plain", "--timeout=0"]
    with tempfile.TemporaryDirectory() as temporary:
        arguments += ["-o", "faulthandler_timeout=0", f"--basetemp={temporary}/tests"]
        return pytest.main(arguments, plugins=[Campaign(modules, options)])


if __name__ == "__main__":
    sys.exit(main())
