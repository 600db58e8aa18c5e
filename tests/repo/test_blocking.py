"""Editors, which do not run the code, find the documentation of the whole blocking API."""

import ast
import inspect
import sys

import pytest

import ostraka
from scripts import blocking
from tests.repo import sources

EXPORTED = (getattr(ostraka, name) for name in ostraka.__all__)
BLOCKING = [each for each in EXPORTED if getattr(each, "__module__", "").startswith(("ostraka.sync", "ostraka._block"))]


@pytest.mark.broad
def test_the_generated_methods_and_docstrings_are_up_to_date():
    stale = [sources.name(path) for path, text in blocking.generated().items() if path.read_text() != text]
    assert stale == [], "run `python -m scripts.blocking`"


@pytest.mark.parametrize("kind", BLOCKING, ids=lambda kind: kind.__name__)
def test_each_public_member_has_a_docstring_in_the_source(kind):
    own = [each for each in kind.__mro__ if each.__module__.startswith("ostraka.")]
    visible = {}
    for base in reversed(own):
        visible.update(docstrings(definition(base).body))

    public = {name for base in own for name in vars(base) if not name.startswith("_")}
    assert ast.get_docstring(definition(kind))
    assert {name for name in public if not visible.get(name)} == set()


def definition(kind):
    module = sources.parsed(sources.ROOT / inspect.getsourcefile(sys.modules[kind.__module__]))
    return next(each for each in module.body if isinstance(each, ast.ClassDef) and each.name == kind.__name__)


def docstrings(body):
    """Yield the name and the docstring of each member of a class that a type checker sees."""
    for statement, following in zip(body, [*body[1:], None], strict=True):
        match statement:
            case ast.FunctionDef(name=name):
                yield name, ast.get_docstring(statement)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name, isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
