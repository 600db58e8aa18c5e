"""Finds the sections of the manual that match a question. The manual is small enough to need no index.

A section matches if it contains any word of the query, because a question usually has a word that its answer lacks.
Its score is a variant of BM25: a rare word counts more than a common one, and repeating a word adds less and less. A
word also counts for being in the heading, and for standing in one line with other words of the query, because each line
of the manual is one sentence or one row of a table.

Most questions describe a task, and the manual names a task in three places, which all count as headings: the heading
itself, the sentence that summarizes a command or a method, and the first cell of a row in a table of tasks. Such a row
competes as if it were a section, because the rows around it are about other tasks.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import pairwise
from operator import itemgetter
from typing import Final, NamedTuple

from ostraka_cli.docs.manual import Manual, Page, Section
from ostraka_cli.docs.word_forms import forms_of, is_filler, synonyms_of

EXCERPT_CHARACTERS: Final = 100
LEADING_CHARACTERS: Final = 30
"""The part of a shortened excerpt that precedes the first matching word."""

# These weights are relative to a word that occurs very often in a section's body. If a common question finds nothing
# useful, put its words into the guide or into the FAQ instead of adjusting them.
_HEADING_WEIGHT: Final = 1.0
_PAGE_TITLE_WEIGHT: Final = 0.4
_LINE_WEIGHT: Final = 0.7
_PHRASE_WEIGHT: Final = 0.3

_FOCUS_WEIGHT: Final = 2.0
"""This is added to the weight of a heading, in proportion to the share of its keywords that the query has."""

_USUAL_SECTION_WORDS: Final = 150
"""In a longer section, a word must occur more often to count as much."""

_REFERENCE_FACTOR: Final = 0.75
"""A guide precedes a reference page that matches equally well, because it links to the reference."""
_BACKGROUND_FACTOR: Final = 0.5
_BACKGROUND_PAGES: Final = ("changelog", "readme", "testing")
"""These pages mention most features without explaining them."""

_WORD: Final = re.compile(r"\d+(?:\.\d+)+|\w+")
_BETWEEN_PARTS: Final = re.compile(r"_|(?<=[a-z])(?=[A-Z][a-z])")
_CONTRACTION: Final = re.compile(r"\w+n['\u2019]t\b|['\u2019](?:s|m|re|ve|ll|d)\b")
_LINK: Final = re.compile(r"!?\[([^\[\]]*)\]\([^)]*\)")
_MARKUP: Final = re.compile(r"^\s*```.*|<!--.*?-->|`|\*\*", re.MULTILINE)
_TASK_TABLE: Final = re.compile(r"^\| To \|.*\n.*\n((?:\|.*\n?)+)", re.MULTILINE)
_SUMMARIZED_PAGES: Final = re.compile(r"commands|api-.*")
"""Their headings are names, and the first sentence of a section says what the name does."""
_CODE_BLOCK: Final = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
_SENTENCE: Final = re.compile(r"^[A-Z].*", re.MULTILINE)

type _Term = frozenset[str]
"""The words of the manual that match one word of a query."""


class Match(NamedTuple):
    """A section that contains some words of a search."""

    section: str
    """The reference that `ostraka docs` accepts."""
    title: str
    excerpt: str


class _Candidate(NamedTuple):
    """A section or a row of its table of tasks, without the markup, and its words."""

    reference: str
    title: str
    body: str
    page_factor: float
    page_title_words: Sequence[str]
    title_words: Sequence[str]
    """The words of the heading and the summary, or of a row's first cell."""
    body_words: Sequence[str]
    vocabulary: frozenset[str]
    """The words of the title and the body."""


def words_of(query: str) -> list[str]:
    """Return the words of a search in lower case, without punctuation."""
    return _WORD.findall(_CONTRACTION.sub("", query.lower()))


def search(manual: Manual, words: Sequence[str]) -> list[Match]:
    """Return the sections that contain any of the words, in any of their forms. The best match is first."""
    candidates = [candidate for page in manual.pages.values() for candidate in _candidates(page)]
    keywords = [word for word in words if not is_filler(word)] or words
    weights = _weights(map(_term, keywords), candidates)
    phrases = list(pairwise(map(_term, words)))

    scored = []
    for candidate in candidates:
        if _weight_of(candidate.vocabulary, weights) > 0:
            line = _best_line(candidate.body, weights)
            match = Match(candidate.reference, candidate.title, _excerpt(line, weights))
            scored.append((_score(candidate, line, weights, phrases), match))
    scored.sort(key=itemgetter(0), reverse=True)

    best_by_section: dict[str, Match] = {}
    for _, match in scored:
        best_by_section.setdefault(match.section, match)
    return list(best_by_section.values())


def _term(word: str) -> _Term:
    return frozenset(form for meaning in (word, *synonyms_of(word)) for form in forms_of(meaning))


def _candidates(page: Page) -> list[_Candidate]:
    factor = 1.0
    if page.name in _BACKGROUND_PAGES:
        factor = _BACKGROUND_FACTOR
    elif page.path.parent.name == "reference":
        factor = _REFERENCE_FACTOR

    sections = page.sections()
    page_title_words = _words_in(sections[0].title) if sections else []

    candidates = []
    for section in sections:
        for heading, text in _passages(page, section):
            body = _plain(text)
            title_words = _words_in(_plain(heading))
            body_words = _words_in(body)
            candidates.append(
                _Candidate(
                    reference=section.reference,
                    title=_plain(section.title),
                    body=body,
                    page_factor=factor,
                    page_title_words=page_title_words,
                    title_words=title_words,
                    body_words=body_words,
                    vocabulary=frozenset(title_words + body_words),
                )
            )
    return candidates


def _passages(page: Page, section: Section) -> Iterator[tuple[str, str]]:
    """Yield the heading and the text of a section, and then those of each row in its tables of tasks."""
    heading = section.title
    if _SUMMARIZED_PAGES.fullmatch(page.name):
        summary = _SENTENCE.search(_CODE_BLOCK.sub("", section.body))
        if summary:
            heading = f"{heading} {summary[0]}"
    yield heading, _TASK_TABLE.sub("", section.body)

    for rows in _TASK_TABLE.findall(section.body):
        for row in rows.splitlines():
            yield row.split("|")[1], row


def _plain(markdown: str) -> str:
    return _MARKUP.sub("", _LINK.sub(r"\1", markdown))


def _words_in(text: str) -> list[str]:
    """Return the words of the manual's text in lower case."""
    return [part for word in _WORD.findall(text) for part in _with_parts(word)]


@cache
def _with_parts(word: str) -> Sequence[str]:
    """Return a word in lower case, followed by its parts if it is a name such as `max_deliveries` or `TooLarge`."""
    parts = [part.lower() for part in _BETWEEN_PARTS.split(word)]
    return parts if len(parts) == 1 else [word.lower(), *parts]


def _weights(terms: Iterable[_Term], candidates: Sequence[_Candidate]) -> Mapping[_Term, float]:
    """Return the inverse document frequency of each term that occurs in the manual."""
    weights = {}
    for term in terms:
        sections = sum(not term.isdisjoint(candidate.vocabulary) for candidate in candidates)
        if sections:
            weights[term] = math.log(1 + len(candidates) / sections)
    return weights


def _weight_of(words: Iterable[str], weights: Mapping[_Term, float]) -> float:
    """Return the total weight of the terms that match one of the words."""
    distinct = frozenset(words)
    return sum(weight for term, weight in weights.items() if not term.isdisjoint(distinct))


def _score(
    candidate: _Candidate, best_line: str, weights: Mapping[_Term, float], phrases: Sequence[tuple[_Term, _Term]]
) -> float:
    """Return the relevance of a section. `phrases` are the pairs of consecutive words in the query."""
    occurrences_for_half_weight = 0.5 + len(candidate.body_words) / _USUAL_SECTION_WORDS
    in_body = 0.0
    for term, weight in weights.items():
        occurrences = sum(word in term for word in candidate.body_words)
        in_body += weight * occurrences / (occurrences + occurrences_for_half_weight)

    pairs = [*pairwise(candidate.title_words), *pairwise(candidate.body_words)]
    in_phrases = 0.0
    for first, second in phrases:
        if any(left in first and right in second for left, right in pairs):
            in_phrases += weights.get(first, 0) + weights.get(second, 0)

    in_heading = _weight_of(candidate.title_words, weights)
    heading_keywords = {word for word in candidate.title_words if not is_filler(word)}
    matched_keywords = [word for word in heading_keywords if _weight_of([word], weights)]
    focus = len(matched_keywords) / max(1, len(heading_keywords))
    in_page_title = _weight_of(candidate.page_title_words, weights)
    in_best_line = _weight_of(_words_in(best_line), weights)
    total = (
        in_body
        + (_HEADING_WEIGHT + _FOCUS_WEIGHT * focus) * in_heading
        + _PAGE_TITLE_WEIGHT * in_page_title
        + _LINE_WEIGHT * max(in_heading, in_best_line)  # The heading is a line too.
        + _PHRASE_WEIGHT * in_phrases
    )

    # Without this factor, one word in a heading would outweigh several words in the body.
    share_of_query = _weight_of(candidate.vocabulary.union(candidate.page_title_words), weights) / sum(weights.values())
    return total * share_of_query * candidate.page_factor


def _best_line(body: str, weights: Mapping[_Term, float]) -> str:
    """Return the first line in which the terms have the most weight."""
    lines = [" ".join(line.split()).strip("| ") for line in body.splitlines() if line.strip()]
    return max(lines, key=lambda line: _weight_of(_words_in(line), weights), default="")


def _excerpt(line: str, weights: Mapping[_Term, float]) -> str:
    """Shorten a line around its first matching word."""
    offsets = (word.start() for word in _WORD.finditer(line) if _weight_of(_with_parts(word[0]), weights))
    first = next(offsets, 0)

    # Near the end of the line, the excerpt starts earlier to keep its length. Both ends then move outward to a space.
    wanted_start = max(0, min(first - LEADING_CHARACTERS, len(line) - EXCERPT_CHARACTERS))
    start = line.rfind(" ", 0, wanted_start) + 1
    end = line.find(" ", wanted_start + EXCERPT_CHARACTERS)
    excerpt = line[start:] if end < 0 else f"{line[start:end]} ..."
    return f"... {excerpt}" if start else excerpt
