"""Tracks which components of a group have work, so that a step visits only those ("The agenda" in `DESIGN.md`)."""

from collections.abc import Callable


class Duty:
    """One kind of work that a component does in its group's steps.

    The component calls `announce` whenever `has_work` may become true. That does not wake the group, because the work
    may not be due yet, or a step may be running.
    """

    def __init__(self, name: str, has_work: Callable[[], bool], deadline: Callable[[], float] | None = None) -> None:
        self.name = name
        self.has_work = has_work
        """Returns whether a step could have anything to do for this duty, now or after a deadline or another input."""
        self.deadline = deadline
        """Returns the time at which the duty needs a step even without new input. It is infinite without work."""
        self.is_announced = False

    def announce(self) -> None:
        """Make every step attend to this duty until its work is finished."""
        self.is_announced = True


class Agenda:
    """The duties of one group. A duty that is not announced costs a step one check."""

    def __init__(self, *duties: Duty) -> None:
        self.duties = duties

    def announce_all(self) -> None:
        """Announce every duty, after a change that may concern any of them."""
        for duty in self.duties:
            duty.announce()

    def withdraw_finished(self) -> None:
        """Withdraw the announcements of the duties that have no work left."""
        for duty in self.duties:
            if duty.is_announced and not duty.has_work():
                duty.is_announced = False

    def earliest(self, deadline: float) -> float:
        """Return the earliest of `deadline` and the deadlines of the announced duties."""
        for duty in self.duties:
            if duty.is_announced and duty.deadline is not None:
                deadline = min(deadline, duty.deadline())
        return deadline
