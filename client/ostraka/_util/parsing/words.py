"""Parses booleans and values from a fixed set of choices, such as `true` and `INFO`."""

from collections.abc import Collection, Mapping
from typing import Final

from ostraka._util.parsing.text import check_unquoted

_BOOLEANS: Final = {
    "true": True, "yes": True, "on": True, "1": True, "t": True, "y": True,
    "false": False, "no": False, "off": False, "0": False, "f": False, "n": False,
}  # fmt: skip
_SYNONYMS: Final[Mapping[str, str]] = {"warn": "warning", "err": "error"}


def boolean(text: str) -> bool:
    """Parse a boolean such as `true`, `no`, `on` or `0`, ignoring case. Raises ValueError for any other text."""
    check_unquoted(text)
    try:
        return _BOOLEANS[text.strip().lower()]
    except KeyError:
        raise ValueError(f"must be true or false, not {text!r}") from None


def choice(text: str, choices: Collection[str]) -> str:
    """Return the item of the lowercase `choices` that matches `text`, ignoring case. Raises ValueError if none does."""
    check_unquoted(text)
    word = text.strip().lower()
    for known in (word, _SYNONYMS.get(word, word)):
        if known in choices:
            return known
    raise ValueError(f"must be one of {', '.join(choices)}, not {text!r}")
