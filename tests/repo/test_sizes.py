"""Modules and functions stay small enough to be read in one sitting."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.repo import sources

MODULE_LINES_MAX = 700
FUNCTION_LINES_MAX = 60


def _oversized(path: Path) -> Iterator[str]:
    if (lines := len(path.read_text().splitlines())) > MODULE_LINES_MAX:
        yield f"the module has {lines} lines; the limit is {MODULE_LINES_MAX}"
    for function in _functions(sources.parsed(path)):
        if (lines := (function.end_lineno or 0) - function.lineno + 1) > FUNCTION_LINES_MAX:
            yield f"{function.name}() has {lines} lines; the limit is {FUNCTION_LINES_MAX}"


def _functions(node: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield the outermost functions. A nested function is always shorter than the one that contains it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield child
        elif not isinstance(child, ast.expr):
            yield from _functions(child)


def test_modules_and_functions_are_small() -> None:
    sources.check_each(sources.python_files(*sources.ALL), _oversized)


def test_the_failure_lists_every_offending_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "ROOT", tmp_path)
    (tmp_path / "module.py").write_text("pass\n" * 701)
    (tmp_path / "method.py").write_text("class A:\n async def f():\n" + "  pass\n" * 60)
    (tmp_path / "small.py").write_text("def f():\n" + " pass\n" * 59)
    with pytest.raises(pytest.fail.Exception) as failure:
        sources.check_each(sources.python_files("."), _oversized)
    assert str(failure.value).splitlines()[1:] == [
        "method.py: f() has 61 lines; the limit is 60",
        "module.py: the module has 701 lines; the limit is 700",
    ]
