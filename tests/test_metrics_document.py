"""docs/reference/metrics.md lists exactly the metrics that a node exports, with their types, labels and help texts."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.node.exposed_metrics import exposed
from tests.repo.sources import ROOT

DOCUMENT = (ROOT / "docs" / "reference" / "metrics.md").read_text()
ROWS = re.findall(r"^(\| `\w+` \| (?:gauge|counter|histogram) \|.*?\|.*?\|) (.*) \|$", DOCUMENT, flags=re.MULTILINE)
"""The table rows, each split into the columns that the node exports and the hand-written advice."""


def rows() -> Iterator[str]:
    """Yield the expected table rows, without the advice column."""
    for family in text_string_to_metric_families(exposed()):
        name = family.name + "_total" * (family.type == "counter")
        labels = {label for sample in family.samples for label in sample.labels if label != "le"}
        yield f"| `{name}` | {family.type} | {', '.join(sorted(labels))} | {family.documentation} |"


@pytest.mark.deep
def test_the_document_matches_the_exported_metrics() -> None:
    assert sorted(row for row, _ in ROWS) == sorted(rows())


def test_every_metric_has_advice() -> None:
    assert [row for row, advice in ROWS if not re.fullmatch(r".+\.|.+\?", advice)] == []
