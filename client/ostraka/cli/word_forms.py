"""The regular inflections of English words, with which a search for "bounded" also finds "bounds".

There is no dictionary, so some of the results are not words. They are harmless, because no text contains them.
"""

from __future__ import annotations

import re
from typing import Final

_BASE_LETTERS_MIN: Final = 3

_TO_BASE: Final = (
    (r"(.*[^s])s", r"\1"),  # locks
    (r"(.*(?:s|x|ch|sh))es", r"\1"),  # watches
    (r"(.*)ie[sd]", r"\1y"),  # retries, retried
    (r"(.*[aeiouy].*)(?:ed|ing)", r"\1"),  # locked, locking; the vowel excludes "string"
    (r"(.*[aeiouy].*)(?:ed|ing)", r"\1e"),  # fenced, fencing
    (r"(.*(.))\2(?:ed|ing)", r"\1"),  # stopped, stopping
)
"""The pattern of each kind of inflected word, and the template of its base form."""


def forms_of(word: str) -> set[str]:
    """Return a lowercase word and its other forms. A name such as `max_deliveries` has no other forms."""
    if not word.isalpha():
        return {word}

    bases = {word}
    for pattern, template in _TO_BASE:
        inflected = re.fullmatch(pattern, word)
        if inflected:
            bases.add(inflected.expand(template))

    forms = {word}
    for base in bases:
        if len(base) >= _BASE_LETTERS_MIN:
            forms |= _inflections(base)
    return forms


def _inflections(base: str) -> set[str]:
    stem = base.removesuffix("e")
    doubled = base + base[-1]
    forms = {base, f"{base}s", f"{stem}ed", f"{stem}ing", f"{doubled}ed", f"{doubled}ing"}
    if base.endswith(("s", "x", "ch", "sh")):
        forms.add(f"{base}es")
    if base.endswith("y"):
        forms |= {f"{base[:-1]}ies", f"{base[:-1]}ied"}
    return forms
