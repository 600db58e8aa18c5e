"""The interface of a model through which `check_witness` replays the commands that a store applied."""

from __future__ import annotations

from typing import Protocol, TypeVar

Request = TypeVar("Request", contravariant=True)
Answer = TypeVar("Answer")


class Model(Protocol[Request, Answer]):
    """A sequential model of a store that keeps all past states. State i is the state after i commands."""

    def is_read(self, request: Request, /) -> bool:
        """Return whether `request` is read-only. Such requests do not appear in the order of applied commands."""

    def apply(self, command: Request, /) -> Answer:
        """Execute `command` as the next command and return its result."""

    def read(self, request: Request, index: int, /) -> Answer:
        """Return the result of the read-only `request` in state `index`."""

    def since(self, request: Request, answer: Answer | None, /) -> int:
        """Return a lower bound on the states in which `request` returns `answer`.

        The search for a matching state starts there. Returning 0 is always correct, but slower.
        """
