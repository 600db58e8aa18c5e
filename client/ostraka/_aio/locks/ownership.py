"""Decides which thread or task owns an acquisition of a lock object, and whether a caller would wait for itself."""

import asyncio
import weakref
from collections.abc import Callable
from contextlib import suppress

from ostraka._aio.locks.blocks import LockHold, context_holds
from ostraka._core.leases.call_site import CallSite
from ostraka._core.leases.lease import Hold, Leasing
from ostraka._core.leases.owners import current_actor, is_alive


class Ownership:
    """The holds of one lock object, and the rules that decide to which of them a call refers.

    A *hold* records one acquisition. Its *actor* is the thread or task that made it, and its *site* is the call of
    `acquire` or the `with` block. Its *owner* is the actor, or None for all callers if `thread_local` is false.

    The *caller's hold* is the first of these that exists. The last two apply only to tasks, because `gather` and
    `wait_for` run their arguments in separate tasks.

    1. The hold that the caller owns.
    2. The newest hold of a task that started the caller.
    3. A hold of a task that has ended.

    Frameworks move generators between the threads of a pool, so a `with` block can continue in a thread that does not
    own its hold. Therefore `token`, `fence`, `extend` and `reacquire` fall back to `sole_movable_block`, and the end of
    a block refers to the first of these:

    1. The newest open block in the same frame.
    2. The newest open block that the caller has entered.
    3. The caller's hold.
    4. The oldest open block.
    """

    def __init__(self, current_leasing: Callable[[], Leasing]) -> None:
        self._current_leasing = current_leasing
        self.by_owner: dict[object, LockHold] = {}
        """The latest hold of each owner, until it is released."""
        self._blocks: list[LockHold] = []
        """The holds of the `with` blocks that have not yet been left, oldest first."""
        self._inherited_blocks: list[LockHold] = []
        """The `with` blocks that were open when this process was forked. Leaving one of them releases nothing."""

    def add(self, hold: LockHold) -> None:
        """Record a hold that the caller has just acquired."""
        self.by_owner[hold.owner] = hold

    def share(self, hold: LockHold) -> None:
        """Let callers other than the owner find a new hold, through its `with` block or its task's context."""
        if hold.site.is_block:
            _discard_holds(self._blocks, lambda block: not block.is_in_use())
            self._blocks.append(hold)
        else:  # A block that has released or lost the lock may be acquiring it again.
            for block in self._blocks.copy():
                if block.actor is hold.actor:
                    block.successor = hold

        # The tasks that this one starts inherit its context, and can therefore use the lock.
        if isinstance(hold.owner, asyncio.Task):
            # Expired holds are dropped only to keep the context small, so a recent time is as good as the current one.
            recently = hold.held.validity.renewed_at
            still_valid = [other for other in context_holds.get() if other.held.is_valid(recently)]
            context_holds.set((*still_valid, hold))

    def remove(self, hold: Hold) -> None:
        """Take a hold from its owner. If it has a `with` block, that block stays open until it is left."""
        if self._is_current(hold):
            del self.by_owner[hold.owner]
        context_holds.set(tuple(other for other in context_holds.get() if other is not hold))

    def disown_after_fork(self) -> None:
        """Forget all holds, which belong to the parent process, but remember which blocks are open."""
        for block in self._blocks:
            block.end_block()
        self._inherited_blocks += self._blocks
        self.by_owner = {}
        self._blocks = []

    def find(self, caller: object) -> LockHold | None:
        """Return the caller's hold, if there is one. `caller` is its identity as an owner."""
        hold = self.by_owner.get(caller)
        if hold is not None or not isinstance(caller, asyncio.Task):
            return hold

        for hold in reversed(context_holds.get()):
            if self._is_current(hold):  # The context also has the holds of other locks.
                return hold
        for hold in self.by_owner.copy().values():
            if self._is_orphaned(hold):
                return hold
        return None

    def all_holds(self) -> list[LockHold]:
        """Return the holds of all threads and tasks."""
        return list(self.by_owner.copy().values())

    def is_valid(self, hold: Hold) -> bool:
        """Return whether a hold is certain not to have expired."""
        leasing = self._current_leasing()
        return not leasing.is_closed and hold.held.is_valid(leasing.clock.now())

    def _is_current(self, hold: Hold) -> bool:
        return self.by_owner.get(hold.owner) is hold

    def _is_orphaned(self, hold: LockHold) -> bool:
        """Return whether the task that owns a hold has ended, and the tasks of this event loop may use that hold."""
        has_ended = isinstance(hold.owner, asyncio.Task) and hold.owner.done()
        return has_ended and not self._current_leasing().keeper.is_kept_elsewhere(hold.held)

    def sole_movable_block(self) -> LockHold | None:
        """Return the unreleased hold of the only open block, if that block may have moved to the caller's thread."""
        holds = self._blocks[:]  # Another thread may be changing the list.
        if len(holds) == 1 and holds[0].site.can_move and not holds[0].is_released:
            return holds[0]
        return None

    def discard_block(self, site: CallSite) -> None:
        """Forget the block at `site`, whose entry was interrupted."""
        _discard_holds(self._blocks, lambda block: block.site is site)

    def leave_block(self, site: CallSite, own: LockHold | None) -> LockHold | None:
        """Forget the block that ends at `site`, and return the hold to release. `own` is the caller's hold."""
        hold = self._hold_of_block(site, own)
        _discard_holds(self._blocks, lambda block: block is hold)
        if hold is not None:
            hold.end_block()

        # If the block has released the lock itself, it may have called `acquire` again. That hold is released instead.
        if hold is not None and hold.is_released:
            return own if own is not None and not own.site.is_block else None
        return hold

    def _hold_of_block(self, site: CallSite, own: LockHold | None) -> LockHold | None:
        newest_first = self._blocks[::-1]
        for hold in newest_first:
            if hold.site.frame == site.frame:
                return hold
        for hold in newest_first:
            if hold.actor is current_actor():
                return hold
        if own is not None:
            return own
        return next(iter(self._blocks), None)

    def leave_inherited_block(self, site: CallSite) -> bool:
        """Forget the block that ends at `site`, and return True, if it was entered before this process was forked."""
        if not self._inherited_blocks or any(block.site.frame == site.frame for block in self._blocks):
            return False
        for block in self._inherited_blocks:
            if block.site.frame == site.frame:
                self._inherited_blocks.remove(block)
                return True

        # No frame matches, so the block is the parent's only if this process has entered none.
        if self._blocks:
            return False
        self._inherited_blocks.pop()
        return True

    def is_stuck_behind(self, hold: Hold, caller: object, site: CallSite, *, has_limit: bool) -> bool:
        """Return whether it is an error for the call at `site` to wait for `hold`, because the caller itself has it."""
        is_held = not hold.is_released and self.is_valid(hold) and hold.is_in_use()
        if not is_held or hold.actor is not current_actor():
            return False

        is_same_object = hold is self.by_owner.get(caller)
        if not self._depends_on_caller(hold, site, is_same_object=is_same_object):
            return False

        # A wait with a time limit cannot hang, so only a repeated call by this object's owner is an error.
        if has_limit:
            return is_same_object and caller is not None
        return True

    @staticmethod
    def _depends_on_caller(hold: Hold, site: CallSite, *, is_same_object: bool) -> bool:
        """Return whether a hold that the caller has acquired would last for as long as the caller waits at `site`.

        `is_same_object` says whether the hold was acquired through the lock object on which the caller would wait.
        """
        if hold.site.is_block:
            if isinstance(hold.actor, asyncio.Task) and not hold.site.is_in_generator:
                return True  # The task is inside the `with` block, which it cannot leave while it waits.
            # The block may belong to an unrelated job on the same pool thread, which another thread can resume.
            return hold.site.encloses(site)

        if hold.owner is not None:
            return True  # The hold comes from `acquire` with `thread_local`, so only the caller can release it.
        # Without `thread_local`, any thread can release the hold. Only a repeated call on one object counts.
        return is_same_object and (not hold.site.can_move or hold.site.encloses(site))


class StackedOwnership(Ownership):
    """The holds of an object that one owner can hold several times, such as a semaphore. Its newest hold is current."""

    def __init__(self, current_leasing: Callable[[], Leasing]) -> None:
        super().__init__(current_leasing)
        self._earlier: list[LockHold] = []
        """The holds whose owners have acquired the object again, oldest first."""

    def add(self, hold: LockHold) -> None:
        earlier = self.by_owner.get(hold.owner)
        if earlier is not None:
            self._earlier.append(earlier)
        _discard_holds(self._earlier, lambda other: not self.is_valid(other))
        super().add(hold)

    def remove(self, hold: Hold) -> None:
        super().remove(hold)
        _discard_holds(self._earlier, lambda other: other is hold)

        # The owner's previous hold becomes its current one again.
        earlier = next((other for other in self._earlier[::-1] if other.owner is hold.owner), None)
        if earlier is not None and hold.owner not in self.by_owner:
            self._earlier.remove(earlier)
            self.by_owner[hold.owner] = earlier

    def all_holds(self) -> list[LockHold]:
        return [*super().all_holds(), *self._earlier]

    def disown_after_fork(self) -> None:
        super().disown_after_fork()
        self._earlier = []


def releasability_check(owner: object, lock: object) -> Callable[[], bool]:
    """Return a function that checks whether the program can still release the lock that `owner` has acquired."""
    if isinstance(owner, asyncio.Task):  # Once the owner has ended, any task with the lock object can release the lock.
        its_lock = weakref.ref(lock)
        return lambda: not owner.done() or its_lock() is not None
    return lambda: is_alive(owner)


def _discard_holds(holds: list[LockHold], condition: Callable[[LockHold], bool]) -> None:
    """Remove the holds that meet a condition. The list is changed in place, because another thread may append."""
    for hold in filter(condition, holds.copy()):
        with suppress(ValueError):
            holds.remove(hold)
