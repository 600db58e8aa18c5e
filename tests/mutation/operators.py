"""Small edits of source text that tests should detect, such as an off-by-one comparison or a removed statement.

An edit replaces a few bytes and leaves the rest unchanged. Only functions are edited, because the names, types and
numbers outside them are design choices. Annotations, decorators, assertions and log statements are not behavior, and
are skipped.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass

OPERATORS: dict[type[ast.AST], tuple[str, ...]] = {
    ast.Lt: ("<", "<=", ">="),
    ast.LtE: ("<=", "<", ">"),
    ast.Gt: (">", ">=", "<="),
    ast.GtE: (">=", ">", "<"),
    ast.Eq: ("==", "!="),
    ast.NotEq: ("!=", "=="),
    ast.Is: ("is", "is not"),
    ast.IsNot: ("is not", "is"),
    ast.In: ("in", "not in"),
    ast.NotIn: ("not in", "in"),
    ast.And: ("and", "or"),
    ast.Or: ("or", "and"),
    ast.Add: ("+", "-"),
    ast.Sub: ("-", "+"),
    ast.Mult: ("*", "//"),
    ast.Div: ("/", "*"),
    ast.FloorDiv: ("//", "*"),
    ast.Mod: ("%", "//"),
    ast.LShift: ("<<", ">>"),
    ast.RShift: (">>", "<<"),
    ast.BitAnd: ("&", "|"),
    ast.BitOr: ("|", "&"),
}
"""The text of each operator, followed by its replacements."""
BOUNDARIES = {"<", "<=", ">", ">="}
CLOCK_READINGS = re.compile(r"\b(now|deadline|\w+_at|\w+_until)\b")
"""Matches clock readings. Two such floats are practically never equal, so `<` and `<=` are equivalent for them."""
FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}
LOGS = {"log", "_logger"}
SKIPPED_FUNCTIONS = {"__repr__", "__str__"}


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces the bytes [start, end) of a source with `text`. `function` is a qualified name like `Class.method`."""

    start: int
    end: int
    text: str
    function: str

    def apply(self, source: str) -> str:
        data = source.encode()
        return (data[: self.start] + self.text.encode() + data[self.end :]).decode()


def edits(source: str) -> list[Edit]:
    """Return all edits of a source text in order of position. Several may begin at the same position."""
    finder = _Finder(source)
    finder.visit(ast.parse(source))
    return sorted(finder.found, key=lambda edit: (edit.start, edit.end, edit.text))


class _Finder(ast.NodeVisitor):
    def __init__(self, source: str) -> None:
        self.found: list[Edit] = []
        self._data = source.encode()
        self._lines = [0]
        for line in self._data.splitlines(keepends=True):
            self._lines.append(self._lines[-1] + len(line))
        self._names: list[str] = []

    # Positions

    def _start(self, node: ast.expr | ast.stmt) -> int:
        return self._lines[node.lineno - 1] + node.col_offset

    def _end(self, node: ast.expr | ast.stmt) -> int:
        assert node.end_lineno is not None and node.end_col_offset is not None
        return self._lines[node.end_lineno - 1] + node.end_col_offset

    def _add(self, start: int, end: int, text: str) -> None:
        self.found.append(Edit(start, end, text, ".".join(self._names)))

    def _replace(self, node: ast.expr | ast.stmt, text: str) -> None:
        self._add(self._start(node), self._end(node), text)

    def _replace_operator(self, left: ast.expr, operator: ast.AST, right: ast.expr) -> None:
        """Add the replacements for the operator between two operands."""
        old, *others = OPERATORS.get(type(operator), ("",))
        place = self._data.find(old.encode(), self._end(left), self._start(right))
        if old in BOUNDARIES and CLOCK_READINGS.search(f"{ast.unparse(left)} {ast.unparse(right)}"):
            others = others[1:]
        if place >= 0:
            for new in others:
                self._add(place, place + len(old), new)

    # Traversal

    def visit_Module(self, node: ast.Module | ast.ClassDef) -> None:
        for each in node.body:
            if isinstance(each, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                self._names.append(each.name)
                self.visit(each)
                self._names.pop()

    visit_ClassDef = visit_Module

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        if node.name not in SKIPPED_FUNCTIONS:
            for each in (*node.args.defaults, *node.args.kw_defaults, *node.body):
                if each is not None:
                    self.visit(each)

    visit_AsyncFunctionDef = visit_FunctionDef

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        if node.value is not None:
            self.visit(node.value)

    def visit_Assert(self, node: ast.Assert) -> None:
        pass

    def visit_JoinedStr(self, node: ast.JoinedStr) -> None:
        pass

    # Conditions

    def visit_If(self, node: ast.If | ast.While | ast.IfExp) -> None:
        self._negate(node.test)
        self.generic_visit(node)

    visit_While = visit_IfExp = visit_If

    def visit_comprehension(self, node: ast.comprehension) -> None:
        for condition in node.ifs:
            self._negate(condition)
        self.generic_visit(node)

    def _negate(self, condition: ast.expr) -> None:
        """Negate a condition, unless it is an operator expression, which has its own edits."""
        if isinstance(condition, ast.Name | ast.Attribute | ast.Call | ast.Subscript):
            self._add(self._start(condition), self._start(condition), "not ")

    # Expressions

    def visit_Compare(self, node: ast.Compare) -> None:
        operands = (node.left, *node.comparators)
        for left, operator, right in zip(operands, node.ops, operands[1:], strict=False):
            self._replace_operator(left, operator, right)
        self.generic_visit(node)

    def visit_BoolOp(self, node: ast.BoolOp) -> None:
        for left, right in zip(node.values, node.values[1:], strict=False):
            self._replace_operator(left, node.op, right)
        self.generic_visit(node)

    def visit_UnaryOp(self, node: ast.UnaryOp) -> None:
        if isinstance(node.op, ast.Not):
            self._add(self._start(node), self._start(node.operand), "")
        self.generic_visit(node)

    def visit_BinOp(self, node: ast.BinOp) -> None:
        if not (_is_text(node.left) or _is_text(node.right)):  # Only `+` is meaningful for strings.
            self._replace_operator(node.left, node.op, node.right)
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        match node.func:
            case ast.Name(id="isinstance" | "cast" | "TypeVar"):
                return
            case ast.Attribute(value=ast.Name(id=name)) if name in LOGS:
                return
            case ast.Name(id=name) if name in FUNCTIONS:
                self._replace(node.func, FUNCTIONS[name])
        self.generic_visit(node)

    def visit_Constant(self, node: ast.Constant) -> None:
        match node.value:
            case bool():
                self._replace(node, str(not node.value))
            case int() | float():
                self._replace(node, str(node.value + 1))
                self._replace(node, str(node.value - 1))

    # Statements

    def visit_Expr(self, node: ast.Expr) -> None:
        if isinstance(node.value, ast.Call | ast.Await) and ast.unparse(node.value).split(".")[0] not in LOGS:
            self._replace(node, "pass")
        self.generic_visit(node)

    def visit_Assign(self, node: ast.Assign) -> None:
        in_init = self._names[-1:] == ["__init__"]  # A missing attribute would fail trivially.
        if not in_init and all(isinstance(target, ast.Attribute | ast.Subscript) for target in node.targets):
            self._replace(node, "pass")
        self.generic_visit(node)

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self._replace(node, "pass")
        self._replace_operator(node.target, node.op, node.value)
        self.generic_visit(node)

    def visit_Return(self, node: ast.Return) -> None:
        if node.value is not None and not isinstance(node.value, ast.Constant):
            self._replace(node.value, "None")
        self.generic_visit(node)

    def _leave_out(self, node: ast.stmt) -> None:
        self._replace(node, "pass")
        self.generic_visit(node)

    visit_Raise = visit_Continue = visit_Break = visit_Delete = _leave_out


def _is_text(node: ast.expr) -> bool:
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str | bytes))


def lines(source: str, edit: Edit) -> Iterator[str]:
    """Yield the line on which an edit begins, before and after the edit."""
    for text in (source, edit.apply(source)):
        data = text.encode()
        begin = data.rfind(b"\n", 0, edit.start) + 1
        yield data[begin:].partition(b"\n")[0].decode().strip()
