"""The data of a diagram: the last messages of a run, and the other events of the same period."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from tests.simulation.recorder import Link, Recorder, State

INJECTOR = re.compile(r"(?:n\d+#|n)?(\d+) (?!from\b|timer\b)([a-z].*)")
"""Matches an event that begins with a host's number or name. Arrivals are excluded, because arrows show them."""


@dataclass(frozen=True, slots=True)
class Arrow:
    """A message. `arrives` is None if it was lost."""

    sent: float
    source: int
    target: int
    arrives: float | None
    what: object

    @property
    def kind(self) -> str:
        """The first word of the message's text."""
        match = re.match(r"\w+", str(self.what))
        return match[0] if match else ""


@dataclass(slots=True)
class HostSpan:
    """A period that a host spends in one state. As in `Block`, `end` is infinite until the period ends."""

    host: int
    state: State
    begin: float
    end: float = inf


@dataclass(slots=True)
class Block:
    """A period in which links drop all messages."""

    links: tuple[Link, ...]
    begin: float
    end: float = inf


@dataclass(frozen=True, slots=True)
class Note:
    """An event on a host, or an event of the whole run if `host` is 0."""

    at: float
    host: int
    text: str


class Recording(Recorder):
    """Records the whole run, because the relevant period is known only at the end.

    A view shows at most `messages_max` messages.
    """

    def __init__(self, messages_max: int = 100) -> None:
        self.arrows: list[Arrow] = []
        self.notes: list[Note] = []
        self.spans: list[HostSpan] = []
        self.blocks: list[Block] = []
        self._messages_max = messages_max

    def event(self, now: float, text: str) -> None:
        injector = INJECTOR.fullmatch(text)
        if injector:
            self.notes.append(Note(now, int(injector[1]), injector[2]))

    def message(self, now: float, source: int, target: int, arrives: float | None, what: object) -> None:
        self.arrows.append(Arrow(now, source, target, arrives, what))

    def state(self, now: float, host: int, state: State, holds: bool) -> None:
        begun = [span for span in self.spans if span.host == host and span.end == inf]
        same = [span for span in begun if span.state is state]
        if not holds or state is State.DOWN:
            for span in begun if holds else same:
                span.end = now
        if holds and (state is State.DOWN or not same):
            self.spans.append(HostSpan(host, state, now))

    def blocked(self, now: float, links: Iterable[Link], holds: bool) -> None:
        links = tuple(links)
        if holds:
            self.blocks.append(Block(links, now))
            return
        open_ = [block for block in self.blocks if block.end == inf]
        same = [block for block in open_ if block.links == links]
        for block in same[:1] or [block for block in open_ if set(block.links) <= set(links)]:
            block.end = now

    def injected(self, now: float, number: int, fault: str) -> None:
        self.notes.append(Note(now, 0, f"fault {number}: {fault}"))

    def view(self, end: float) -> View:
        """Return the period that ends at `end` and contains the last `messages_max` messages."""
        arrows = [arrow for arrow in self.arrows if arrow.sent <= end][-self._messages_max :]
        begin = arrows[0].sent if arrows else 0.0
        return View(
            begin,
            end,
            tuple(arrows),
            tuple(note for note in self.notes if begin <= note.at <= end),
            tuple(span for span in self.spans if span.begin <= end and span.end > begin),
            tuple(block for block in self.blocks if block.begin <= end and block.end > begin),
        )


@dataclass(frozen=True, slots=True)
class View:
    """The part of a recording that is drawn. Spans and blocks may have begun earlier."""

    begin: float
    end: float
    arrows: tuple[Arrow, ...]
    notes: tuple[Note, ...]
    spans: tuple[HostSpan, ...]
    blocks: tuple[Block, ...]

    @property
    def moments(self) -> set[float]:
        """The times of all events in the view."""
        of_arrows = {at for arrow in self.arrows for at in (arrow.sent, arrow.arrives) if at is not None}
        of_spans = {at for span in self.spans for at in (span.begin, span.end)}
        of_blocks = {at for block in self.blocks for at in (block.begin, block.end)}
        every = {self.begin, self.end, *(note.at for note in self.notes), *of_arrows, *of_spans, *of_blocks}
        return {at for at in every if self.begin <= at <= self.end}
