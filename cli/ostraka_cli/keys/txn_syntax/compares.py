"""Parses one compare of a transaction, such as `value("a") = "1"`."""

import re
from collections.abc import Callable, Mapping
from operator import eq, gt, lt, ne
from typing import Any, Final

from ostraka.txn import Compare, absent, create_revision, exists, lease, mod_revision, value, version
from ostraka_cli.keys.txn_syntax.tokens import BadLine, Token, tokenize_compare

_FIELDS: Final[Mapping[str, Callable[..., Any]]] = {
    "value": value, "val": value,
    "version": version, "ver": version,
    "create": create_revision, "create_revision": create_revision, "c": create_revision,
    "mod": mod_revision, "mod_revision": mod_revision, "m": mod_revision,
    "lease": lease,
}  # fmt: skip
_PREDICATES: Final[Mapping[str, Callable[..., Compare]]] = {"absent": absent, "exists": exists}
_OPERATORS: Final[Mapping[str, Callable[[Any, Any], Compare]]] = {"=": eq, "==": eq, "!=": ne, ">": gt, "<": lt}
_NUMBER: Final = re.compile(rb"[+-]?(\d[\d_]*\.?[\d_]*|\.\d+)([eE][+-]?\d+)?")

EXAMPLES: Final = 'value("a") = "1", mod("a") > 41, version(prefix="a/") = 0, absent("a")'


def starts_like_compare(line: str) -> bool:
    """Return whether a line of a transaction starts like a compare, such as `value(`, and not like an operation."""
    name, parenthesis, _ = line.partition("(")
    return parenthesis != "" and name.strip().lower() in (*_FIELDS, *_PREDICATES)


def compare(line: str) -> Compare:
    """Parse a line such as `value("a") = "1"` as a transaction's compare. Raises BadLine if it is invalid."""
    tokens = tokenize_compare(line)
    name = str(tokens[0]).lower()
    if name not in _FIELDS and name not in _PREDICATES:
        raise BadLine(
            f"expected a compare, not {name!r}. Examples: {EXAMPLES}. To start the operations, add an empty line first"
        )
    try:
        close = tokens.index(Token(b")", "sign"))
    except ValueError:
        raise BadLine(f'{name} needs a key in parentheses: {name}("key")') from None

    keys = _key_arguments(name, tokens[1:close])
    rest = tokens[close + 1 :]
    if name in _PREDICATES:
        if rest:
            raise BadLine(f"{name}(...) takes no operator or operand: remove {str(rest[0])!r} and the rest of the line")
        return _PREDICATES[name](**keys)

    if not _is_operator_and_operand(rest):
        raise BadLine(f"expected =, !=, > or < and one operand after the parenthesis, such as {name}(...) = 1")

    sign, operand = rest
    if _FIELDS[name] is value and str(sign) in ("<", ">"):
        _check_not_a_number(operand)
    operator = _OPERATORS[str(sign)]
    field = _FIELDS[name](**keys)
    return operator(field, _operand(name, operand))


def _is_operator_and_operand(tokens: list[Token]) -> bool:
    if len(tokens) != 2:
        return False
    sign, operand = tokens
    return sign.kind == "sign" and str(sign) in _OPERATORS and operand.kind != "sign"


def _check_not_a_number(operand: Token) -> None:
    """Raise BadLine if a value is ordered against an unquoted number, which suggests a numeric comparison."""
    if operand.kind == "bare" and _NUMBER.fullmatch(operand.text):
        raise BadLine(
            'values are compared in byte order, not as numbers, so "9" > "10". To keep a counter within bounds, use '
            f'`increment` with --min or --max. To compare the bytes, write "{operand}" in quotes'
        )


def _key_arguments(name: str, inside: list[Token]) -> dict[str, bytes]:
    """Convert the words in a compare's parentheses to keyword arguments for the SDK."""
    # `inside` includes the opening parenthesis. In `shape`, each word becomes "w" and each sign stays as it is.
    shape = "".join(str(token) if token.kind == "sign" else "w" for token in inside)
    texts = [token.text for token in inside if token.kind != "sign"]
    if shape == "(w=w" and texts[0].lower() == b"prefix" and texts[1]:
        return {"prefix": texts[1]}
    if shape == "(w" and texts[0]:
        return {"key": texts[0]}
    if shape == "(w,w" and all(texts):
        return {"key": texts[0], "end": texts[1]}
    raise BadLine(
        f'expected {name}("key"), {name}("start", "end") or {name}(prefix="prefix"), with non-empty arguments'
    )


def _operand(name: str, token: Token) -> bytes | int:
    if _FIELDS[name] is value:
        return token.text
    number = token.number
    if number is None:
        raise BadLine(f"{name} must be compared with a non-negative integer, not {str(token)!r}")
    return number
