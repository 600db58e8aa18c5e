"""Parses one operation of a transaction, such as `put a 1`. The syntax follows the command of the same name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from ostraka.cli.txn_syntax.tokens import BadLine, Word, as_bytes, words
from ostraka.position import Position
from ostraka.txn import Count, Delete, Get, Operation, Put, Range


class _Verb(NamedTuple):
    usage: str
    make: Callable[[list[bytes], dict[str, Any]], Operation[Any]]
    words: range
    """The permitted numbers of positional arguments."""
    options: Mapping[str, Callable[[Word], object] | None] = {}
    """The parser for each option's value, or None for a flag."""


def _number(word: Word) -> int:
    if not word.number:
        raise BadLine(f"expected a positive integer, not {str(word)!r}")
    return word.number


def _revision(word: Word) -> int | Position:
    try:
        return Position.parse(str(word)) if word.text.startswith(b"@") else _number(word)
    except ValueError as error:
        raise BadLine(str(error)) from None


def _text(word: Word) -> bytes:
    if not word.text:
        raise BadLine("--prefix and --range-end must not be empty")
    return word.text


def _order(word: Word) -> str:
    if str(word).lower() not in ("key", "version", "create", "mod", "value"):
        raise BadLine(f"--sort-by must be key, version, create, mod or value, not {str(word)!r}")
    return str(word).lower()


def _delete(texts: list[bytes], options: dict[str, Any]) -> Operation[Any]:
    if bool(texts) == ("prefix" in options) or ("range_end" in options and not texts):
        raise BadLine("del needs either a KEY or --prefix")
    return Delete(texts[0] if texts else None, options.pop("range_end", None), **options)


def _range(texts: list[bytes], options: dict[str, Any]) -> Operation[Any]:
    if texts and "prefix" in options:
        raise BadLine("range cannot combine --prefix with START or END")
    if not options.pop("count", False):
        return Range(*texts, **options)
    if options.keys() - {"prefix", "revision"}:
        raise BadLine("--count can be combined only with --prefix and --revision")
    return Count(*texts, **options)


_VERBS: Final = {
    "put": _Verb("put KEY VALUE [--prev]", lambda texts, options: Put(*texts, **options), range(2, 3), {"prev": None}),
    "get": _Verb(
        "get KEY [--revision N]", lambda texts, options: Get(*texts, **options), range(1, 2), {"revision": _revision}
    ),
    "del": _Verb(
        "del KEY [--range-end END] [--prev] or del --prefix PREFIX [--prev]",
        _delete,
        range(2),
        {"range-end": _text, "prefix": _text, "prev": None},
    ),
    "range": _Verb(
        "range [START [END]] [--prefix PREFIX] [--limit N] [--keys-only] [--count] [--sort-by FIELD] [--descending] "
        "[--revision N]",
        _range,
        range(3),
        {
            "prefix": _text,
            "limit": _number,
            "keys-only": None,
            "count": None,
            "sort-by": _order,
            "descending": None,
            "revision": _revision,
        },
    ),
}

USAGES: Final = tuple(verb.usage for verb in _VERBS.values())


def operation(line: str) -> Operation[Any]:
    """Parse a line as an operation. Raises BadLine if it is invalid."""
    name, *rest = words(line)
    verb = _VERBS.get(str(name).lower())
    if verb is None:
        raise BadLine(
            f"unknown operation {str(name)!r}: use one of {', '.join(_VERBS)}, or end the list with an empty line"
        )
    texts, options = _sorted_out(rest, verb)
    if len(texts) not in verb.words or (texts and not texts[0]):
        raise BadLine(f"expected {verb.usage}; quote arguments that contain spaces, and do not use an empty key")
    return verb.make(texts, options)


def _sorted_out(rest: list[Word], verb: _Verb) -> tuple[list[bytes], dict[str, Any]]:
    texts: list[bytes] = []
    options: dict[str, Any] = {}
    following = iter(rest)
    for word in following:
        if not word.is_option:
            texts.append(word.text)
            continue
        name, equals, value = str(word).removeprefix("--").partition("=")
        if name not in verb.options or not str(word).startswith("--"):
            raise BadLine(f"unknown option {word}: expected {verb.usage}. If it is a key or value, quote it")
        if equals and (verb.options[name] is None or value[:1] in ("", '"', "'")):
            raise BadLine(f"write --{name} without =, and put a space before its value if it takes one: {verb.usage}")
        given = iter([Word(as_bytes(value), "bare")]) if equals else following
        options[name.replace("-", "_")] = _value_of(word, verb.options[name], given)
    return texts, options


def _value_of(option: Word, make: Callable[[Word], object] | None, following: Any) -> object:
    if make is None:
        return True
    word = next(following, None)
    if word is None:
        raise BadLine(f"{option} requires a value")
    return make(word)
