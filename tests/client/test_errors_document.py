"""docs/reference/errors.md describes every exception. tests/repo/test_generated.py checks its generated text."""

import re

from ostraka.errors import AnswerLost, OstrakaError, OutcomeUnknown, Permanent, Retryable
from tests.repo.sources import ROOT

DOCUMENT = ROOT / "docs" / "reference" / "errors.md"
BRANCHES = (Retryable, Permanent, OutcomeUnknown, AnswerLost)


def test_every_exception_is_documented() -> None:
    assert set(OstrakaError.__subclasses__()) == set(BRANCHES)
    described = set(re.findall(r"(?m)^### ostraka\.errors\.(\w+)$", DOCUMENT.read_text()))
    assert {kind.__name__ for branch in BRANCHES for kind in branch.__subclasses__()} - described == set()
