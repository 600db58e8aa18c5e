"""Which mutants are drawn: each place that can be edited is as likely as any other, so packages count by their size."""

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
    """What is mutated together, and the tests that have to notice. Paths from the root of the repository."""

    name: str
    folder: str
    tests: tuple[str, ...]
    without: tuple[str, ...] = ()

    def files(self) -> list[str]:
        """The modules, but for programs: those run in processes of their own, which no mutant reaches."""
        unwanted = tuple(f"{self.folder}/{each}" for each in (*self.without, "__main__.py"))
        return [path for path in map(name, python_files(self.folder)) if not path.startswith(unwanted)]


LOCKS = ("tests/simulation/stack/test_lock_api.py", "tests/simulation/stack/test_locks.py")
SNAPSHOTS = "tests/simulation/stack/test_snapshots.py"
"""Tested between whole nodes and clients, in simulated time."""
REPLICATION = ("tests/shard", "tests/driver", "tests/hosting", SNAPSHOTS, *LOCKS)

PACKAGES = (
    Package("paxos", "server/ostraka_server/paxos", ("tests/paxos",)),
    Package("log", "server/ostraka_server/disk/log", ("tests/disk/log", "tests/disk/directory"), ("memory.py",)),
    Package("machine", "server/ostraka_server/machine", ("tests/machine", "tests/model")),
    Package("store", "server/ostraka_server/disk/store", ("tests/disk/store", "tests/model")),
    Package("shard", "server/ostraka_server/shard", REPLICATION),
    Package("driver", "server/ostraka_server/driver", REPLICATION),
    Package("hosting", "server/ostraka_server/hosting", REPLICATION),
    Package("SDK", "client/ostraka", ("tests/client", "tests/parsing", *LOCKS), ("cli/", "checking/", "v1/")),
)


@dataclass(frozen=True, slots=True)
class Mutant:
    """One edit of one file. `was` and `became` are the line on which it begins."""

    package: str
    file: str
    edit: Edit
    was: str
    became: str

    def __str__(self) -> str:
        """What it is known by, wherever its line moves to."""
        return f"{self.file} {self.edit.function}: {self.was} => {self.became}"


def draw(count: int, seed: int, packages: Sequence[Package] = PACKAGES) -> list[Mutant]:
    """So many mutants, no two at the same place. The same seed and sources give the same ones."""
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
    """What may be edited in a file, each with the edits that begin there."""
    variants = defaultdict[int, list[Edit]](list)
    for edit in edits((ROOT / file).read_text()):
        variants[edit.start].append(edit)
    return ((package, file, each) for each in variants.values())


def _differs(source: str, edit: Edit) -> bool:
    """Whether it is another program, and one at all."""
    try:
        return ast.dump(ast.parse(edit.apply(source))) != ast.dump(ast.parse(source))
    except SyntaxError:
        return False
