"""Tests how `queue work` reads a handler's annotations if some names are imported only for type checkers."""

from functools import wraps

import pytest

from ostraka import Job, TypedJob
from ostraka_cli.queues.work.handlers import Typed, Untyped, annotated_type

HEADERS = {"strings": "from __future__ import annotations", "deferred": ""}
"""The ways in which a module can postpone the evaluation of its annotations."""
ALIASES = """
import xml
type Plain = Job
type Numbers = TypedJob[int]
type Jobs[Unused, Value] = TypedJob[list[Value]]
type Undefined = TypedJob[Missing]
"""


@pytest.mark.parametrize("header", HEADERS.values(), ids=HEADERS)
@pytest.mark.parametrize(
    ("signature", "expected"),
    [
        ("(job: TypedJob[Missing])", Untyped.UNKNOWN),
        ("(job: TypedJob[list[Missing]])", Untyped.UNKNOWN),
        ("(job: missing.TypedJob[int])", Untyped.UNKNOWN),
        ("(tx: Missing, job: TypedJob[int])", Typed(int)),
        ("(job: Job) -> Missing", Untyped.PLAIN),
        ("(job: Missing)", Untyped.ABSENT),
        ("(job: TypedJob[int], extra: int[str] = 0)", Typed(int)),
        ("(job: Job, extra: xml.missing.Document = 0)", Untyped.PLAIN),
        ("(job: Plain)", Untyped.PLAIN),
        ("(job: Numbers)", Typed(int)),
        ("(job: Jobs[str, int])", Typed(list[int])),
        ("(job: Undefined)", Untyped.UNKNOWN),
    ],
)
def test_an_undefined_name_or_an_alias_does_not_hide_the_annotation_of_the_job(header, signature, expected):
    module = {"Job": Job, "TypedJob": TypedJob}
    exec(f"{header}{ALIASES}def handle{signature}: ...", module)  # noqa: S102  # Each case needs its own signature.
    handle = module["handle"]

    assert annotated_type(handle) == expected
    assert annotated_type(wraps(handle)(lambda job: None)) == expected
