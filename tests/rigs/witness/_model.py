"""The interface of a model through which `check_witness` replays the commands that a store applied."""

from typing import Protocol


class Model[Request, Answer](Protocol):
    """A sequential model of a store that keeps all past states. State i is the state after i commands."""

    def is_read(self, request: Request, /) -> bool:
        """Return whether `request` is read-only. Such requests do not appear in the order of applied commands."""

    def apply(self, command: Request, /) -> Answer:
        """Apply the write `command` to the model, and return the result that a correct store would give."""

    def read(self, request: Request, index: int, /) -> Answer:
        """Return the result of the read-only `request` in the state after the first `index` writes."""

    def since(self, request: Request, answer: Answer | None, /) -> int:
        """Return a lower bound on the number of applied writes after which the read `request` can return `answer`.

        The search for a matching state starts there. Returning 0 is always correct, but slower.
        """
