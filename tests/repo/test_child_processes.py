"""No Python process that Ostraka starts imports modules from the user's working directory."""

import ast
from collections.abc import Iterator
from pathlib import Path

from tests.repo.sources import SHIPPED, check_each, dotted, parsed, python_files


def unsafe_interpreters(path: Path) -> Iterator[str]:
    if "sys.executable" not in path.read_text():
        return

    nodes = list(ast.walk(parsed(path)))
    safe = set[ast.AST]()
    for node in nodes:
        match node:
            case ast.expr(elts=[program, ast.Constant("-P" | "-I"), *_]):
                safe.add(program)
            case ast.JoinedStr():  # A message names the interpreter.
                safe.update(ast.walk(node))

    for node in nodes:
        if isinstance(node, ast.Attribute) and dotted(node) == "sys.executable" and node not in safe:
            yield f"line {node.lineno}: pass -P or -I as the first argument of the interpreter"


def test_every_child_interpreter_leaves_the_working_directory_out_of_its_path() -> None:
    check_each(python_files(*SHIPPED, "deploy"), unsafe_interpreters)
