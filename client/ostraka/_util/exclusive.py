"""Exclusive use of an object by one thread or event loop at a time, without a lock for which a thread could wait."""

from typing import Final

_HOLDER: Final = "holder"


class Exclusive:
    """An object that has at most one holder.

    Each method is a single operation on a dict. It is therefore thread-safe, and an exception from a signal handler
    cannot leave it half done: `holder` shows afterwards whether the interrupted code has the object.
    """

    __slots__ = ("_slot",)

    def __init__(self) -> None:
        self._slot: dict[str, object] = {}

    @property
    def holder(self) -> object:
        """The current holder, or None if the object is free."""
        return self._slot.get(_HOLDER)

    def take(self, taker: object) -> bool:
        """Take the object if it is free, and return whether `taker` holds it."""
        return self._slot.setdefault(_HOLDER, taker) is taker

    def release(self) -> None:
        """Free the object. Call this only on behalf of its holder."""
        del self._slot[_HOLDER]

    def pass_to(self, taker: object) -> None:
        """Make `taker` the holder, without freeing the object in between. Call this only on behalf of its holder."""
        self._slot[_HOLDER] = taker
