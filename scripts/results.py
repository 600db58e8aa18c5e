"""The stored results of the benchmarks. Each benchmark has one JSON file with the figures of all its rounds."""

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.comparison import Rounds


@dataclass(frozen=True, slots=True)
class Result:
    """What a benchmark has printed, with the commit, date and machine of the run."""

    part: str
    commit: str
    date: str
    machine: str
    setup: dict[str, Any]
    """The benchmark's options."""
    loads: dict[str, Rounds]
    versions: dict[str, str]
    """The versions of the other programs that took part."""

    @classmethod
    def read_all(cls, folder: Path) -> dict[str, Result]:
        """Return the latest result of each part, by the part's name."""
        return {file.stem: cls(**json.loads(file.read_text())) for file in sorted(folder.glob("*.json"))}

    def write(self, folder: Path) -> None:
        """Store this result in place of the part's previous one, with the rounds of each figure on one line."""
        text = json.dumps(asdict(self), indent=2)
        text = re.sub(r"\[[-\d\s.,e]*\]", lambda numbers: json.dumps(json.loads(numbers[0])), text)
        folder.mkdir(exist_ok=True)
        (folder / f"{self.part}.json").write_text(text + "\n")


type Results = Mapping[str, Result]
"""The latest result of each part, by the part's name."""
