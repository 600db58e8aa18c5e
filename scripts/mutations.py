"""Finds the mutations of a module, and compiles all of them into it behind a switch.

A module is therefore imported only once. While a mutation is off, its switch records whether it would have made a
difference, which selects far fewer tests than line coverage does.
"""

import ast
import operator
import re
import sys
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

SWITCH = "__mutation_switch__"
"""The global variable through which a mutated module reaches the `Switch`."""

BOUNDARIES: dict[type[ast.cmpop], tuple[str, str]] = {
    ast.Lt: ("<", "<="),
    ast.LtE: ("<=", "<"),
    ast.Gt: (">", ">="),
    ast.GtE: (">=", ">"),
}
OPERATORS: dict[str, Callable[[Any, Any], object]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
LOG_CALL = re.compile(r"[\w.]*log(ger)?\.(debug|info|warning|error|exception)\(", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Mutation:
    """One wrong version of a line."""

    path: str
    line: int
    change: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.change}"


class Switch:
    """Evaluates the mutated places. At most one mutation is active, and mutations are identified by their index."""

    def __init__(self) -> None:
        self.active: int | None = None
        self.reached: set[int] = set()
        """The mutations that would have changed a value or skipped a statement."""

    def runs(self, index: int) -> bool:
        self.reached.add(index)
        return index != self.active

    def force(self, index: int, forced: bool, value: object) -> object:
        try:
            is_different = bool(value) is not forced
        except TypeError:  # The compare of a transaction is an object without a truth value.
            return value
        return forced if is_different and not self.runs(index) else value

    def compare(self, index: int, correct: str, wrong: str, left: object, right: object) -> object:
        is_at_boundary = (left == right) is True
        return OPERATORS[wrong if is_at_boundary and not self.runs(index) else correct](left, right)


def _conditions(tree: ast.AST) -> Iterator[tuple[ast.expr, tuple[bool, ...]]]:
    """Yield each condition with the values to which it is forced. A later item overrides an earlier one."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            yield node, (True, False)

    for node in ast.walk(tree):
        if isinstance(node, ast.If | ast.IfExp):
            yield node.test, (True, False)
        elif isinstance(node, ast.While) and not isinstance(node.test, ast.Constant):
            yield node.test, (False,)
        elif isinstance(node, ast.comprehension):
            yield from ((test, (True,)) for test in node.ifs)
        elif isinstance(node, ast.BoolOp):
            # The neutral value has the effect of a forgotten operand.
            yield from ((operand, (isinstance(node.op, ast.And),)) for operand in node.values)


def _is_removable(node: ast.AST) -> bool:
    """Return whether a node is a statement that could have been forgotten without leaving a name undefined."""
    if isinstance(node, ast.Expr):
        return not isinstance(node.value, ast.Constant) and not LOG_CALL.match(ast.unparse(node))
    if isinstance(node, ast.Assign):
        return all(isinstance(target, ast.Attribute | ast.Subscript) for target in node.targets)
    if isinstance(node, ast.Return):
        return node.value is None
    return isinstance(node, ast.AugAssign | ast.Delete | ast.Raise | ast.Break | ast.Continue)


class _Rewriter(ast.NodeTransformer):
    """Routes the given lines of a module's functions through the switch, and appends their mutations to a list."""

    def __init__(self, path: str, tree: ast.Module, lines: Container[int], mutations: list[Mutation]) -> None:
        self._path = path
        self._lines = lines
        self._mutations = mutations
        self._conditions = dict(_conditions(tree))

        # Code outside functions has already run when a mutation is switched on.
        functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
        self._in_functions = {node for function in functions for child in function.body for node in ast.walk(child)}

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.Assert):
            return node
        if not (isinstance(node, ast.expr | ast.stmt) and node in self._in_functions and node.lineno in self._lines):
            return self.generic_visit(node)

        text = ast.unparse(node)
        is_removable = _is_removable(node)
        self.generic_visit(node)
        if isinstance(node, ast.expr):
            return self._expression(node, text)
        if is_removable:
            return ast.copy_location(ast.If(self._call(node, f"remove `{text}`", "runs"), [node], []), node)
        return node

    def _expression(self, node: ast.expr, text: str) -> ast.expr:
        result = node
        if isinstance(node, ast.Compare) and len(node.ops) == 1 and type(node.ops[0]) in BOUNDARIES:
            correct, wrong = BOUNDARIES[type(node.ops[0])]
            arguments = ast.Constant(correct), ast.Constant(wrong), node.left, node.comparators[0]
            result = self._call(node, f"use {wrong} in `{text}`", "compare", *arguments)

        for forced in self._conditions.get(node, ()):
            result = self._call(node, f"use {forced} for `{text}`", "force", ast.Constant(forced), result)
        return result

    def _call(self, node: ast.expr | ast.stmt, change: str, method: str, *arguments: ast.expr) -> ast.expr:
        index = ast.Constant(len(self._mutations))
        self._mutations.append(Mutation(self._path, node.lineno, change))
        function = ast.Attribute(ast.Name(SWITCH, ast.Load()), method, ast.Load())
        return ast.copy_location(ast.Call(function, [index, *arguments], []), node)


class MutatedModules:
    """An import hook for `sys.meta_path`, which loads the mutated code instead of the files."""

    def __init__(self, changed_lines: dict[str, set[int]]) -> None:
        self.switch = Switch()
        self.mutations: list[Mutation] = []
        self._code: dict[str, CodeType] = {}
        for path, lines in sorted(changed_lines.items()):
            file = Path(path).resolve()
            tree = ast.parse(file.read_text())
            _Rewriter(path, tree, lines, self.mutations).visit(tree)
            self._code[str(file)] = compile(ast.fix_missing_locations(tree), file, "exec", dont_inherit=True)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.origin not in self._code:
            return None
        code = self._code[spec.origin]
        switch = self.switch

        class Loader(SourceFileLoader):
            def get_code(self, fullname: str) -> CodeType:
                setattr(sys.modules[fullname], SWITCH, switch)
                return code

        spec.loader = Loader(name, spec.origin)
        return spec
