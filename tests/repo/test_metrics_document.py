"""docs/reference/metrics.md names no metric that does not exist. tests/repo/test_generated.py checks its tables."""

import re

from tests.repo.sources import ROOT
from tests.server.node.exposed_metrics import DECLARED


def test_the_document_matches_the_exported_metrics() -> None:
    """The help texts and the notes refer to other metrics, so the page has names outside the first column too."""
    document = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    assert set(re.findall(r"`((?:ostraka|grpc_server)_\w+)`", document)) == {metric.name for metric in DECLARED}
