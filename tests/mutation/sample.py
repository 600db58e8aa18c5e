"""Draws the sample of mutants. Every editable location is equally likely, so larger packages get more mutants."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random

from tests.mutation.operators import Edit, edits, lines
from tests.repo.sources import ROOT, name, python_files


@dataclass(frozen=True, slots=True)
class Package:
    """A package to mutate, and the tests that must kill its mutants. Paths are relative to the repository root."""

    name: str
    folder: str
    tests: tuple[str, ...]
    without: tuple[str, ...] = ()

    def files(self) -> list[str]:
        """Return the modules, except for programs, which run in separate processes that a mutant does not reach."""
        unwanted = tuple(f"{self.folder}/{each}" for each in (*self.without, "__main__.py"))
        return [path for path in map(name, python_files(self.folder)) if not path.startswith(unwanted)]


LOCKS = (
    "tests/simulation/stack/tests/coordination/test_lock_api.py",
    "tests/simulation/stack/tests/coordination/test_locks.py",
)
SNAPSHOTS = "tests/simulation/stack/tests/storage/test_snapshots.py"
"""Tests that run complete nodes and clients in simulated time."""
REPLICATION = ("tests/shard", "tests/driver", "tests/hosting", SNAPSHOTS, *LOCKS)

PACKAGES = (
    Package("paxos", "server/ostraka_server/paxos", ("tests/paxos",)),
    Package("log", "server/ostraka_server/disk/log", ("tests/disk/log", "tests/disk/directory")),
    Package("machine", "server/ostraka_server/machine", ("tests/machine", "tests/model")),
    Package("store", "server/ostraka_server/disk/store", ("tests/disk/store", "tests/model")),
    Package("shard", "server/ostraka_server/shard", REPLICATION),
    Package("driver", "server/ostraka_server/driver", REPLICATION),
    Package("hosting", "server/ostraka_server/hosting", REPLICATION),
    Package("SDK", "client/ostraka", ("tests/client", "tests/parsing", *LOCKS), ("cli/", "checking/", "v1/")),
)


@dataclass(frozen=True, slots=True)
class Mutant:
    """One edit of one file. `was` and `became` are its first line before and after the edit."""

    package: str
    file: str
    edit: Edit
    was: str
    became: str

    def __str__(self) -> str:
        """Identify the mutant in a way that does not depend on its line number."""
        return f"{self.file} {self.edit.function}: {self.was} => {self.became}"


def draw(count: int, seed: int, packages: Sequence[Package] = PACKAGES) -> list[Mutant]:
    """Draw `count` mutants at distinct locations. The same seed and sources produce the same mutants."""
    random = Random(seed)
    places = [place for package in packages for file in package.files() for place in _places(package.name, file)]
    random.shuffle(places)
    drawn = list[Mutant]()
    for package, file, variants in places:
        if len(drawn) == count:
            break
        source, edit = (ROOT / file).read_text(), random.choice(variants)
        if _differs(source, edit):
            drawn.append(Mutant(package, file, edit, *lines(source, edit)))
    return drawn


def _places(package: str, file: str) -> Iterator[tuple[str, str, Sequence[Edit]]]:
    """Return the editable locations of a file, each with the edits that begin there."""
    variants = defaultdict[int, list[Edit]](list)
    for edit in edits((ROOT / file).read_text()):
        variants[edit.start].append(edit)
    return ((package, file, each) for each in variants.values())


def _differs(source: str, edit: Edit) -> bool:
    """Return whether the edited source is valid and differs from the original program."""
    try:
        return ast.dump(ast.parse(edit.apply(source))) != ast.dump(ast.parse(source))
    except SyntaxError:
        return False
