"""Summarizes and prints the result of a mutation sample."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from tests.mutation.sample import PACKAGES, Mutant
from tests.mutation.trial import Verdict

KILLED_MIN = 0.85


def summary(judged: Iterable[tuple[Mutant, Verdict]], seed: int) -> dict[str, Any]:
    """Count each package's verdicts, and list the survivors."""
    judged = list(judged)
    counts = {package.name: Counter[str]() for package in PACKAGES}
    for mutant, verdict in judged:
        counts[mutant.package][verdict] += 1
    survivors = [str(mutant) for mutant, verdict in judged if verdict is Verdict.SURVIVED]
    return {"seed": seed, "packages": counts, "survivors": sorted(survivors)}


def killed(result: dict[str, Any]) -> tuple[int, int]:
    """Return the number of killed mutants and the size of the sample."""
    total = sum(sum(counts.values()) for counts in result["packages"].values())
    return total - len(result["survivors"]), total


def passed(result: dict[str, Any]) -> bool:
    """Return whether the share of killed mutants reaches KILLED_MIN."""
    killed_count, total = killed(result)
    return killed_count >= KILLED_MIN * total


def render(result: dict[str, Any]) -> str:
    """Format the score of each package as Markdown."""
    killed_count, total = killed(result)
    short = sum(counts[Verdict.TESTS] + counts[Verdict.HANGS] for counts in result["packages"].values())
    lines = [
        f"{killed_count} of {total} mutants killed, {killed_count / total:.1%}, in the sample drawn by "
        f"`make mutants SAMPLE={total} SEED={result['seed']}`.",
        f"The short tier alone killed at least {short}.",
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


def render_survivors(result: dict[str, Any]) -> str:
    """List the survivors, each with its file, its function, and its line before and after the change."""
    return "\n".join(f"survived: {mutant}" for mutant in result["survivors"])
