"""What programs could rely on and cannot any more. Adding is free.

An offer is what a release has for programs: each thing that they can name, with its properties.

    {"ostraka get --limit": {"type": "integer", "names": ["--limit"], "default": None}}

How a property may change from one release to the next follows from its name and value:

1. `NEEDED` and `GIVEN` list what callers must supply or cope with: these lists may only shrink.
2. `LOWEST` and `HIGHEST` bound what is accepted: they may only widen it. None is no bound.
3. Every other list says what is accepted or known: it may only grow.
4. Anything else stays as it is.
"""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

type Offer = Mapping[str, Mapping[str, Any]]

NEEDED = "needs"
GIVEN = "gives"
LOWEST = "lowest"
HIGHEST = "highest"


def broken(recorded: Offer, offered: Offer) -> list[str]:
    """A line for each thing of `recorded` that is gone or has changed its meaning in `offered`."""
    gone = [thing for thing in recorded if thing not in offered]
    lines = [f"{thing} is gone" for thing in gone if not any(_is_part(thing, whole) for whole in gone)]
    there = (thing for thing in recorded if thing in offered)
    return lines + [f"{thing}: {change}" for thing in there for change in _changes(recorded[thing], offered[thing])]


def _is_part(thing: str, whole: str) -> bool:
    """`Client.get(key)` of `Client.get()` and of `Client`; `ostraka get --limit` of `ostraka get`."""
    return thing != whole and re.match(re.escape(whole.removesuffix("()")) + r"\W", thing) is not None


def _changes(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for name, value in old.items():
        if name not in new:
            yield f"{name} was {_text(value)}, and is gone"
        elif change := _change(name, value, new[name]):
            yield change


def _change(name: str, old: Any, new: Any) -> str | None:
    """What breaks a program in this change of a property; None where nothing does."""
    if isinstance(old, list) and isinstance(new, list):
        if name in (NEEDED, GIVEN):
            added = [each for each in new if each not in old]
            return f"{name} also {_text(added)}" if added else None
        removed = [each for each in _alternatives(old) if each not in _alternatives(new)]
        return f"{name} lacks {_text(removed)}" if removed else None
    widened = (
        (name == LOWEST and old is not None and (new is None or new <= old))
        or (name == HIGHEST and old is not None and (new is None or new >= old))
        or (type(old) is type(new) and old == new)  # True is no 1
    )
    return None if widened else f"{name} was {_text(old)}, is {_text(new)}"


def _alternatives(words: list[Any]) -> list[Any]:
    """One by one also where a type is known as it was written only: `str | None`."""
    return [part for word in words for part in (_UNION.split(word) if isinstance(word, str) else [word])]


_UNION = re.compile(r" \| (?![^\[]*\])")


def _text(value: Any) -> str:
    if isinstance(value, list):
        return ", ".join(map(_text, value))
    return value if isinstance(value, str) and value else json.dumps(value)


def load(path: Path) -> Offer:
    """An offer that `save` has written."""
    offer: Offer = json.loads(path.read_text())
    return offer


def save(path: Path, offer: Offer) -> None:
    """Write an offer as JSON, sorted, one thing a line."""
    things = (f"{json.dumps(thing)}: {json.dumps(offer[thing])}" for thing in sorted(offer))
    path.write_text("{\n" + ",\n".join(things) + "\n}\n")
