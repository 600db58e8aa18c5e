"""The English that a search of the manual needs: the forms of a word, its synonyms, and the words without a topic.

There is no dictionary, so some of the forms are not words. They are harmless, because no text contains them.
"""

import re
from typing import Final

_BASE_LETTERS_MIN: Final = 3
_NOUN_STEM_LETTERS_MIN: Final = 4

_TO_BASE: Final = (
    (r"(.*[^s])s", r"\1"),  # locks
    (r"(.*(?:s|x|ch|sh))es", r"\1"),  # watches
    (r"(.*)ie[sd]", r"\1y"),  # retries, retried
    (r"(.*[aeiouy].*)(?:ed|ing)", r"\1"),  # locked, locking; the vowel excludes "string"
    (r"(.*[aeiouy].*)(?:ed|ing)", r"\1e"),  # fenced, fencing
    (r"(.*(.))\2(?:ed|ing)", r"\1"),  # stopped, stopping
    (r"(.{4,})(?:ion|ment)s?", r"\1"),  # encryption, deployment; the length excludes "comment"
    (r"(.{4,})ions?", r"\1e"),  # migration
    (r"(.{4,})ations?", r"\1"),  # installation
    (r"(.{4,})ations?", r"\1e"),  # configuration
)
"""The pattern of each kind of inflected word, and the template of its base form."""

_FILLER: Final = re.compile(
    r"an?|the|this|that|these|those|it|its|there|some|any|another|i|me|my|we|our|you|your|"
    r"am|is|are|was|were|be|been|do|does|did|has|have|can|cannot|could|should|would|will|"
    r"how|what|when|where|which|why|and|or|but|if|not|so|than|"
    r"about|as|at|by|for|from|in|into|of|on|to|under|with|"
    r"ostraka|use|using|want|need|way|possible|happens?|much|see|look|make|know|tell"
)

_SYNONYMS: Final = {
    "abort": ("cancel",),
    "accidental": ("mistake",),
    "accidentally": ("mistake",),
    "async": ("asyncio",),
    "auth": ("authenticate",),
    "automatic": ("automatically",),
    "automatically": ("automatic",),
    "big": ("large",),
    "broken": ("damaged", "lost"),
    "cert": ("certificate",),
    "clear": ("delete", "purge"),
    "config": ("configure",),
    "consistent": ("consistency",),
    "daily": ("schedule",),
    "dead": ("down",),
    "decommission": ("remove",),
    "die": ("crash",),
    "disappear": ("expire", "delete"),
    "downgrade": ("rollback", "roll"),
    "empty": ("purge",),
    "env": ("environment",),
    "erase": ("delete",),
    "everything": ("all",),
    "expire": ("expiry",),
    "export": ("dump",),
    "gone": ("lost", "down"),
    "healthy": ("health",),
    "hold": ("held", "holder"),
    "host": ("node",),
    "increase": ("increment",),
    "k8s": ("kubernetes",),
    "machine": ("node",),
    "many": ("count", "number"),
    "master": ("leader",),
    "max": ("maximum",),
    "maximum": ("max", "limit"),
    "mutex": ("lock",),
    "nightly": ("schedule",),
    "old": ("past", "previous"),
    "partition": ("shard",),
    "previous": ("past", "old"),
    "ram": ("memory",),
    "recover": ("recovery",),
    "refuse": ("reject",),
    "remove": ("delete",),
    "reverse": ("descending",),
    "revert": ("undo",),
    "rotate": ("renew",),
    "server": ("node",),
    "several": ("multiple",),
    "shutdown": ("stop",),
    "ssl": ("tls",),
    "stale": ("staleness",),
    "subscribe": ("watch",),
    "swap": ("replace",),
    "together": ("atomically",),
    "ui": ("browser",),
    "wait": ("waiter",),
    "wipe": ("delete",),
}
"""The manual's terms for words that its readers may use instead, and related words that no rule derives."""


def is_filler(word: str) -> bool:
    """Return whether a lowercase word, such as "how", says nothing about the topic of a question."""
    return bool(_FILLER.fullmatch(word))


def synonyms_of(word: str) -> set[str]:
    """Return the manual's terms for a lowercase word in any of its forms."""
    return {synonym for form in forms_of(word) for synonym in _SYNONYMS.get(form, ())}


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
    if len(stem) >= _NOUN_STEM_LETTERS_MIN:
        nouns = {f"{stem}ion", f"{stem}ation", f"{base}ment"}
        forms |= nouns | {f"{noun}s" for noun in nouns}
    return forms
