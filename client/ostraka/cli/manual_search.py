"""Finds the sections of the manual that contain some words. The manual is small enough to need no index."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from ostraka.cli.manual import Manual, Section
from ostraka.cli.word_forms import forms_of

EXCERPT_CHARACTERS: Final = 100
LEADING_CHARACTERS: Final = 30
"""The part of a shortened excerpt that precedes the first matching word."""

_PAST_RELEASES: Final = ("changelog", "older-releases")
_PUNCTUATION: Final = ".,;:?!()`'\"\u2018\u2019\u201c\u201d"
_LINK: Final = re.compile(r"!?\[([^\[\]]*)\]\([^)]*\)")
_MARKUP: Final = re.compile(r"^\s*```.*|<!--.*?-->|`|\*\*", re.MULTILINE)


class Match(NamedTuple):
    """A section that contains all words of a search."""

    section: str
    """The reference that `ostraka docs` accepts."""
    title: str
    excerpt: str


class _Relevance(NamedTuple):
    """The criteria by which matches are ordered, the most important first."""

    is_current: bool
    words_in_title: int
    has_phrase: bool
    whole_words: int
    occurrences: int


def words_of(query: str) -> list[str]:
    """Return the words of a search in lower case, without the punctuation around them."""
    words = (word.strip(_PUNCTUATION) for word in query.lower().split())
    return [word for word in words if word]


def search(manual: Manual, words: Sequence[str]) -> list[Match]:
    """Return the sections that contain all words, inflected or as parts of longer ones. The best match is first."""
    patterns = [_pattern(word) for word in words]
    found = []
    for page in manual.pages.values():
        for section in page.sections():
            title = _plain(section.title)
            body = _plain(section.body)
            text = f"{title}\n{body}".lower()
            if all(re.search(pattern, text) for pattern in patterns):
                match = Match(section.reference, title, _excerpt(body, patterns))
                found.append((_relevance(page.name, section, text, patterns), match))

    found.sort(key=lambda pair: pair[0], reverse=True)
    return [match for _, match in found]


def _pattern(word: str) -> str:
    """Return a regular expression for a word. Its other forms match only whole words, so "rating" misses "operate"."""
    forms = "|".join(map(re.escape, sorted(forms_of(word))))
    return rf"(?:(?<![a-z])(?:{forms})(?![a-z])|{re.escape(word)})"


def _plain(markdown: str) -> str:
    return _MARKUP.sub("", _LINK.sub(r"\1", markdown))


def _relevance(page: str, section: Section, text: str, patterns: Sequence[str]) -> _Relevance:
    # Only the start of a word counts, so that "lease" does not favor the sections about releases.
    starts = [rf"(?<![a-z]){pattern}" for pattern in patterns]
    return _Relevance(
        is_current=page not in _PAST_RELEASES,
        words_in_title=sum(bool(re.search(start, section.title.lower())) for start in starts),
        has_phrase=bool(re.search(r"\W+".join(starts), text)),
        whole_words=sum(bool(re.search(rf"{start}(?![a-z])", text)) for start in starts),
        occurrences=sum(len(re.findall(start, text)) for start in starts),
    )


def _excerpt(body: str, patterns: Sequence[str]) -> str:
    """Return the first line that has the most words, shortened around the first of them."""
    lines = [" ".join(line.split()).strip("| ") for line in body.splitlines() if line.strip()]
    line = max(lines, key=lambda each: len(_offsets(each, patterns)), default="")
    first = min(_offsets(line, patterns), default=0)

    wanted_start = max(0, min(first - LEADING_CHARACTERS, len(line) - EXCERPT_CHARACTERS))
    start = line.rfind(" ", 0, wanted_start) + 1
    end = line.find(" ", wanted_start + EXCERPT_CHARACTERS)
    excerpt = line[start:] if end < 0 else f"{line[start:end]} ..."
    return f"... {excerpt}" if start else excerpt


def _offsets(line: str, patterns: Sequence[str]) -> list[int]:
    """Return the offset of the first match of each pattern that occurs in the line."""
    matches = (re.search(pattern, line.lower()) for pattern in patterns)
    return [match.start() for match in matches if match]
