"""The result of a run in words. The terminal, the JSON output and the HTML report show the same summary."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ostraka._util.phrases import counted
from ostraka_cli.verify.checks import GUARANTEES, Findings, Result, Row, Violation

COLUMNS = ("Guarantee", "Result", "Checked", "Longest pause")


class Line(NamedTuple):
    """The verdict on one guarantee."""

    name: str
    title: str
    result: str
    checked: int = 0
    longest_pause_s: float | None = None

    def cells(self) -> tuple[str, str, str, str]:
        """Return the text for each of `COLUMNS`."""
        checked = ""
        if self.name in GUARANTEES:
            checked = counted(self.checked, GUARANTEES[self.name].unit)
        pause = "" if self.longest_pause_s is None else f"{self.longest_pause_s:.2f} s"
        return self.title, self.result, checked, pause


class Subject(NamedTuple):
    """The cluster that a run has verified. Only a user with the permission monitor learns its name and versions."""

    id: str
    name: str
    versions: Sequence[str]
    """The versions of the nodes at the start and at the end of the run."""
    verifier_version: str

    def sentence(self) -> str:
        """Describe the cluster and the versions."""
        cluster = f"{self.name} (ID {self.id})" if self.name else f"with ID {self.id}"
        versions = " and ".join(self.versions) or "unknown"
        return f"Cluster {cluster}, version {versions}, verified by ostraka {self.verifier_version}."


class Summary(NamedTuple):
    """Everything that is reported at the end of a run. `violations` is keyed by the titles of the guarantees."""

    result: Result
    headline: str
    lines: Sequence[Line]
    doubts: Sequence[str]
    violations: Mapping[str, Violation]
    notes: Sequence[str]
    subject: Subject | None = None

    def document(self) -> dict[str, object]:
        """Return the summary for JSON."""
        violations = [
            {"guarantee": title, "reasons": reasons, "operations": [row._asdict() for row in rows]}
            for title, (reasons, rows) in self.violations.items()
        ]
        lines = [line._asdict() for line in self.lines]
        return {
            "result": self.result,
            "guarantees": lines,
            "doubts": self.doubts,
            "violations": violations,
            "notes": self.notes,
            "cluster": None if self.subject is None else self.subject._asdict(),
        }


def summarize(
    findings: Findings, pauses: Mapping[str, float], notes: Sequence[str], subject: Subject | None = None
) -> Summary:
    """Return the summary of a run, or of a saved history, which has no pauses."""
    if "watch" in pauses:  # One watch tests both of its guarantees.
        pauses = {**pauses, "order": pauses["watch"]}
    lines = [
        Line(name, findings.title(name), findings.result(name), findings.checked[name], pauses.get(name))
        for name in findings.tested
    ]

    # With one shard, the line for transactions covers only single-shard ones. An extra line shows what is missing.
    is_partial = findings.circumstances.shards == 1
    if is_partial:
        lines.append(Line("cross_shard", GUARANTEES["transactions"].title, "not checked"))
    for name, guarantee in GUARANTEES.items():
        if name not in findings.tested:
            is_partial = True
            lines.append(Line(name, guarantee.title, "not checked"))

    violations = {line.title: findings.violations[line.name] for line in lines if line.result == "violated"}
    headlines = {
        "passed": f"Passed: every guarantee {'that could be checked ' if is_partial else ''}held.",
        "violated": f"Failed: the history violates {counted(len(violations), 'guarantee')}.",
        "inconclusive": "Inconclusive: no violation was found, but the evidence is insufficient.",
    }
    result = findings.result()
    return Summary(result, headlines[result], lines, _doubts(findings), violations, notes, subject)


def _doubts(findings: Findings) -> list[str]:
    """Return each reason for doubt once. It names the guarantees that it concerns, unless it concerns all."""
    titles_by_reason: dict[str, list[str]] = {}
    for doubt in findings.doubts():
        if doubt.guarantee in findings.violations:
            continue
        titles = titles_by_reason.setdefault(doubt.reason, [])
        if doubt.guarantee in GUARANTEES:  # A doubt about the whole run has no title.
            titles.append(findings.title(doubt.guarantee))

    return [
        f"{', '.join(titles)}: {why}" if 0 < len(titles) < len(findings.tested) else why
        for why, titles in titles_by_reason.items()
    ]


def times_of(row: Row) -> tuple[str, str]:
    """Format the start and the end of an operation, in seconds since the start of the run."""
    return f"{row.start:.4f}", "unknown" if row.end is None else f"{row.end:.4f}"
