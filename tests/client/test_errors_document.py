"""docs/reference/errors.md matches `ostraka.errors`. The option `--rewrite` generates the part after its marker."""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import pytest

from ostraka.errors import TABLE, AnswerLost, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.v1 import common_pb2 as pb
from tests.repo.sources import ROOT

DOCUMENT = ROOT / "docs" / "reference" / "errors.md"
MARK = "<!-- From here on written by `pytest tests/client/test_errors_document.py --rewrite` -->\n"


BRANCHES: tuple[type[OstrakaError], ...] = (Retryable, Permanent, OutcomeUnknown, AnswerLost)
TABLE_HEAD = """
## What a server's answer becomes

The SDK chooses the exception from the `reason` in the server's error detail.
If there is no reason, it uses the gRPC status.
Any other response raises `ServerFault`.
A [proxy's own response](../operate/proxies.md) always counts as UNAVAILABLE.

| Reason | gRPC status | Exception | Exception if a write may have been applied |
|---|---|---|---|
"""


def described() -> Iterator[str]:
    """Yield the generated part of the document."""
    for branch in BRANCHES:
        leaves = [kind for kind in branch.__subclasses__() if kind.__name__ != branch.__name__]  # Omit private ones.
        yield f"\n## {branch.__name__}\n\n{inspect.getdoc(branch)}"
        yield "\n\n| Exception | Meaning |\n|---|---|\n" if leaves else f" {branch.remedy}\n"
        for kind in leaves:
            yield f"| `{kind.__name__}` | {kind.__doc__} |\n"
    yield TABLE_HEAD
    for reason, status, kind in TABLE:
        unknown = kind if kind.refusal or kind is AnswerLost else OutcomeUnknown
        name, code = pb.Reason.Name(reason) if reason else "", status.name if status else ""
        yield f"| {name} | {code} | `{kind.__name__}` | `{unknown.__name__}` |\n"


def test_the_document_matches_the_code(request: pytest.FixtureRequest) -> None:
    prose, mark, rest = DOCUMENT.read_text().partition(MARK)
    expected = "".join(described())
    if request.config.getoption("--rewrite"):
        DOCUMENT.write_text(prose + MARK + expected)
    else:
        assert mark
        assert rest == expected


def test_every_exception_is_documented() -> None:
    assert set(OstrakaError.__subclasses__()) == set(BRANCHES)
    named = "".join(described())
    assert all(kind.__name__ in named for branch in BRANCHES for kind in branch.__subclasses__())
