"""Stores the result of a mutation sample, and renders it for the documents."""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

from scripts.documents import Block
from tests.mutation.sample import PACKAGES, Mutant
from tests.mutation.trial import Verdict

STORED = Path(__file__).with_name("result.json")
REASONS = Path(__file__).with_name("reasons.toml")
KILLED_MIN = 0.85
NOT_LOOKED_AT = "not looked at yet"
WORDS = r"\w+|\s+|[^\w\s]"
CONTEXT = 4
"""Number of tokens to show on each side of a change."""


def summary(judged: Iterable[tuple[Mutant, Verdict]], seed: int, commit: str) -> dict[str, Any]:
    """Return the result in the form in which it is stored."""
    judged = list(judged)
    counts = {package.name: Counter[str]() for package in PACKAGES}
    for mutant, verdict in judged:
        counts[mutant.package][verdict] += 1
    survivors = [str(mutant) for mutant, verdict in judged if verdict is Verdict.SURVIVED]
    return {"seed": seed, "commit": commit, "packages": counts, "survivors": sorted(survivors)}


def killed(result: dict[str, Any]) -> tuple[int, int]:
    """Return the number of killed mutants and the size of the sample."""
    total = sum(sum(counts.values()) for counts in result["packages"].values())
    return total - len(result["survivors"]), total


def passed(result: dict[str, Any]) -> bool:
    """Return whether the share of killed mutants reaches KILLED_MIN."""
    noticed, total = killed(result)
    return noticed >= KILLED_MIN * total


def reasons() -> dict[str, str]:
    """Return the reason why each known survivor is acceptable."""
    groups = tomllib.loads(REASONS.read_text())["reason"]
    return {mutant: group["text"] for group in groups for mutant in group["mutants"]}


def render(result: dict[str, Any]) -> str:
    """The score by package, in Markdown."""
    noticed, total = killed(result)
    lines = [
        f"{noticed} of {total} mutants killed, {noticed / total:.1%}, in the sample drawn by "
        f"`make mutants SAMPLE={total} SEED={result['seed']}`.",
        "",
        f"| package | mutants | {' | '.join(Verdict)} | killed |",
        f"|---|{'---:|' * (len(Verdict) + 2)}",
    ]
    for package, counts in result["packages"].items():
        of_package = sum(counts.values())
        if of_package:
            share = 1 - counts.get(Verdict.SURVIVED, 0) / of_package
            cells = (package, of_package, *(counts.get(verdict, 0) for verdict in Verdict), f"{share:.0%}")
            lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def render_survivors(result: dict[str, Any], known: Mapping[str, str]) -> str:
    """The survivors and their reasons, in Markdown."""
    lines = ["| survived | changed | why |", "|---|---|---|"]
    lines += (f"| {_brief(mutant)} | {known.get(mutant, NOT_LOOKED_AT)} |" for mutant in result["survivors"])
    return "\n".join(lines)


def _brief(mutant: str) -> str:
    """Return the table cells for the mutant's location and the changed part of its line."""
    place, _, change = mutant.replace("|", "\\|").partition(": ")
    was, _, became = change.partition(" => ")
    where = f"`{place.rpartition('/')[2].replace(' ', ': ')}`"
    if became == "pass":
        return f"{where} | without `` {was} ``"
    words = SequenceMatcher(None, re.findall(WORDS, was), re.findall(WORDS, became), autojunk=False)
    changes = [change for change in words.get_opcodes() if change[0] != "equal"]
    (_, first, _, first_after, _), (_, _, end, _, end_after) = changes[0], changes[-1]
    before = "".join(words.a[max(0, first - CONTEXT) : end + CONTEXT]).strip()
    after = "".join(words.b[max(0, first_after - CONTEXT) : end_after + CONTEXT]).strip()
    return f"{where} | `` {before} `` → `` {after} ``"


def publish(result: dict[str, Any]) -> None:
    """Store a result, and bring the documents up to date."""
    STORED.write_text(json.dumps(result, indent=1) + "\n")
    for block in BLOCKS:
        block.write()


BLOCKS = (
    Block("sampled-mutants", "docs/testing.md", lambda: render(json.loads(STORED.read_text()))),
    Block(
        "survivors",
        "tests/mutation/DESIGN.md",
        lambda: render_survivors(json.loads(STORED.read_text()), reasons()),
    ),
)
