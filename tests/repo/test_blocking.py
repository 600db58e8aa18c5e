"""Editors, which do not run the code, find the documentation of the whole blocking API."""

import ast

import pytest

import ostraka
from ostraka._util.public import defining_module
from scripts import blocking
from tests.repo import sources

EXPORTED = (getattr(ostraka, name) for name in ostraka.__all__)
BLOCKING = [
    each for each in EXPORTED if isinstance(each, type) and defining_module(each).startswith("ostraka._blocking")
]


@pytest.mark.broad
def test_the_generated_methods_and_docstrings_are_up_to_date():
    stale = [sources.name(path) for path, text in blocking.generated().items() if path.read_text() != text]
    assert stale == [], "run `python -m scripts.blocking`"


@pytest.mark.parametrize("kind", BLOCKING, ids=lambda kind: kind.__name__)
def test_each_public_member_has_a_docstring_in_the_source(kind):
    own = [each for each in kind.__mro__ if each.__module__.startswith("ostraka")]
    visible = {}
    for base in reversed(own):
        visible.update(docstrings(sources.definition(base).body))

    public = {name for base in own for name in vars(base) if not name.startswith("_")}
    assert ast.get_docstring(sources.definition(kind))
    assert {name for name in public if not visible.get(name)} == set()


def docstrings(body):
    """Yield the name and the docstring of each member of a class that a type checker sees."""
    for statement, following in zip(body, [*body[1:], None], strict=True):
        match statement:
            case ast.FunctionDef(name=name):
                yield name, ast.get_docstring(statement)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name, isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
