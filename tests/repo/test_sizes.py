"""Functions stay small enough to be read in one sitting. Comments, docstrings and blank lines do not count.

Constructors are exempt, because they list an object's parts, and compressing that list makes it harder to read.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.repo import sources

FUNCTION_LINES_MAX = 60


def _oversized(path: Path) -> Iterator[str]:
    lines = path.read_text().split("\n")
    for function in _functions(sources.parsed(path)):
        if function.name == "__init__" or len(_line_numbers(function)) <= FUNCTION_LINES_MAX:
            continue
        count = _count_code(function, lines)
        if count > FUNCTION_LINES_MAX:
            yield f"{function.name}() has {count} lines of code; the limit is {FUNCTION_LINES_MAX}"


def _functions(node: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield the outermost functions. A nested function is always shorter than the one that contains it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield child
        elif not isinstance(child, ast.expr):
            yield from _functions(child)


def _count_code(function: ast.FunctionDef | ast.AsyncFunctionDef, lines: list[str]) -> int:
    """Count the lines of a function that are neither blank, nor a comment, nor part of a docstring."""
    numbers = set(_line_numbers(function))
    for node in ast.walk(function):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            numbers -= set(_line_numbers(node))

    texts = (lines[number - 1].strip() for number in numbers)
    return sum(1 for text in texts if text and not text.startswith("#"))


def _line_numbers(node: ast.stmt) -> range:
    return range(node.lineno, (node.end_lineno or node.lineno) + 1)


@pytest.mark.deep
def test_functions_are_small() -> None:
    sources.check_each(sources.python_files(*sources.ALL), _oversized)


def test_the_failure_lists_every_function_with_too_much_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "ROOT", tmp_path)
    (tmp_path / "function.py").write_text("def f():\n" + " pass  # A comment after code.\n" * 61)
    (tmp_path / "method.py").write_text("class A:\n async def f():\n" + "  pass\n" * 60)
    (tmp_path / "constructor.py").write_text("class A:\n def __init__():\n" + "  pass\n" * 100)
    (tmp_path / "module.py").write_text("pass\n" * 1000)
    (tmp_path / "explained.py").write_text('def f():\n """One.\n Two."""\n' + " # A comment.\n pass\n\n" * 59)

    with pytest.raises(pytest.fail.Exception) as failure:
        sources.check_each(sources.python_files("."), _oversized)

    assert str(failure.value).splitlines()[1:] == [
        "function.py: f() has 62 lines of code; the limit is 60",
        "method.py: f() has 61 lines of code; the limit is 60",
    ]
