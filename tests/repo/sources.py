"""Access to the repository's hand-written Python files, for the tests that apply a rule to all of them."""

import ast
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

from ostraka._util.public import defining_module

ROOT = Path(__file__).parent.parent.parent
SHIPPED = ("cli", "client", "server")
ALL = (*SHIPPED, "tests", "bench", "scripts", "examples")


def python_files(*folders: str) -> list[Path]:
    """Return the hand-written modules in `folders`, sorted by path."""
    found = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    return sorted(path for path in found if not path.stem.endswith(("_pb2", "_pb2_grpc")))


@cache
def tracked() -> list[str]:
    """Return the path of each file that git tracks, relative to the root of the repository."""
    return subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()


def parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), filename=str(path))


def name(path: Path) -> str:
    """Return `path` relative to the root of the repository."""
    return str(path.relative_to(ROOT))


def check_each(paths: Iterable[Path], violations: Callable[[Path], Iterable[str]]) -> None:
    """Apply a rule to every file, and fail with a list of all violations, each with its file."""
    found = [f"{name(path)}: {violation}" for path in paths for violation in violations(path)]
    if found:
        pytest.fail("\n".join([f"Violations ({len(found)}):", *found]), pytrace=False)


def dotted(node: ast.expr) -> str:
    """Return an expression such as `a.b().c` as text, without arguments. Any other syntax becomes `?`."""
    match node:
        case ast.Name(id=identifier):
            return identifier
        case ast.Attribute(value=value, attr=attribute):
            return f"{dotted(value)}.{attribute}"
        case ast.Call(func=function):
            return f"{dotted(function)}()"
    return "?"


def calls(tree: ast.AST) -> Iterator[ast.Call]:
    return (node for node in ast.walk(tree) if isinstance(node, ast.Call))


def imports(tree: ast.AST) -> Iterator[str]:
    """Yield the full name of every imported module. `from a import b` yields both `a` and `a.b`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def definition(kind):
    """Return the syntax tree of a class that is defined at the top level of a module."""
    module = parsed(Path(sys.modules[defining_module(kind)].__file__))
    return next(each for each in module.body if isinstance(each, ast.ClassDef) and each.name == kind.__name__)
