"""Handles the quotes and invisible characters that editors and environment files add to text."""

import re
from typing import Final

TYPOGRAPHIC_QUOTES: Final = "“”„‟«»" + "\u2018\u2019\u201a\u201b\u2039\u203a\uff02\uff07\u00b4"
"""Typographic double, single, angle and full-width quotes, and the acute accent."""
QUOTES: Final = "\"'`" + TYPOGRAPHIC_QUOTES
TYPOGRAPHIC_DASHES: Final = "\u2010\u2011\u2012\u2013\u2014\u2015"
"""Typographic dashes, which word processors also substitute for two hyphens."""

CONTROL_CLASS: Final = (
    "[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\U000e0000-\U000e007f]"
)
"""A pattern for the characters that a terminal or a browser interprets or hides, and that output therefore escapes.

They are the control characters, bidirectional marks, line separators and invisible characters. Wide spaces and
joiners are ordinary text in some scripts, and in emoji.
"""

_INVISIBLE: Final = re.compile("[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
"""Soft hyphens, zero-width spaces and bidirectional marks, which web pages and chat programs insert into text."""


def check_unquoted(text: str) -> None:
    """Raise ValueError if `text` is still enclosed in straight or typographic quotes."""
    if text and (text[0] in QUOTES or text[-1] in '"”'):
        raise ValueError(
            f"the quotes in {text} are part of the value: remove them (some tools, such as `docker "
            "--env-file`, do not strip quotes)"
        )


def invisible(text: str) -> str | None:
    """Return the first invisible character in `text` in the form "U+200B", or None if there is none."""
    found = _INVISIBLE.search(text)
    return None if found is None else f"U+{ord(found[0]):04X}"
