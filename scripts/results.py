"""The parts of the soak and their results. Each part's latest result is stored in its own JSON file."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Part:
    """A program that runs one long test or benchmark."""

    name: str
    description: str
    command: tuple[str, ...]
    summary: str = ""
    """For a test, the template of its result in docs/testing.md, with `{name}` for each figure. A benchmark has none:
    its figures are in docs/performance.md."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The verdict and figures that a part reported, and how long it ran."""

    passed: bool
    figures: dict[str, object]
    minutes: float


@dataclass(frozen=True, slots=True)
class Result:
    """An outcome, with the commit, date and machine of the run."""

    part: str
    commit: str
    date: str
    machine: str
    outcome: Outcome

    @classmethod
    def read(cls, file: Path) -> Result:
        content = json.loads(file.read_text())
        return cls(**{**content, "outcome": Outcome(**content["outcome"])})

    @classmethod
    def read_all(cls, folder: Path) -> dict[str, Result]:
        """Return the latest result of each part, by the part's name."""
        return {file.stem: cls.read(file) for file in sorted(folder.glob("*.json"))}

    def write(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        (folder / f"{self.part}.json").write_text(json.dumps(asdict(self), indent=2) + "\n")
