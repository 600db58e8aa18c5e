"""Formats the verdict on a cluster's health for `ostraka health` and `ostraka status`."""

from ostraka._protocol.health.verdict import Verdict
from ostraka_cli.common.output.console import printable


def verdict_text(verdict: Verdict) -> str:
    """Return the summary, followed by one line for each problem and each warning."""
    sentences = *verdict.problems, *(f"Warning: {warning}" for warning in verdict.warnings)
    items = [f"  - {printable(sentence)}" for sentence in sentences]
    return "\n".join([f"{verdict.health}: {verdict.summary}", *items])


def verdict_json(verdict: Verdict) -> dict[str, object]:
    """Return the verdict as a JSON object."""
    return {"health": verdict.health.value, "problems": list(verdict.problems), "warnings": list(verdict.warnings)}
