"""Leader election, built on a lock."""

from __future__ import annotations

from collections.abc import AsyncIterator
from math import inf
from types import TracebackType
from typing import Self

from ostraka._codec import as_bytes
from ostraka._leases.call_site import CallSite
from ostraka._leases.lease import RETRY_PAUSE_S, Leasing, describe, logging_failure
from ostraka.errors import Retryable
from ostraka.locks import Lock
from ostraka.v1.exchange_pb2 import Command


class Election:
    """Elects one leader at a time among the clients that campaign under a name. Get one from `Client.election`.

    An election is a lock whose holder publishes a value. `bool(election)` is true while this object is the leader, as
    far as the client knows.

    Example:
        async with client.election("scheduler", value="host-1") as election:
            await client.put("scheduler/last-run", "12:00", fence=election.lock)

    Entering the `with` block campaigns, and leaving it resigns. If the block raises an exception, a failure to resign
    is logged instead of raised.
    """

    def __init__(self, leasing: Leasing, lock: Lock, value: bytes | str) -> None:
        """Create a participant in a leader election. Applications use `Client.election` instead."""
        self._leasing = leasing
        self.lock = lock
        """The lock that the election's leader holds. Pass it as `fence=` to a write, or read its fencing `token`."""
        self.lock._value = as_bytes(value)

    def __bool__(self) -> bool:
        """Return whether this object is the leader, as far as the client knows. This sends no request."""
        return bool(self.lock)

    async def __aenter__(self) -> Self:
        await self.lock._enter(CallSite(is_block=True))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with logging_failure(unless=error is None):
            await self.lock._leave(CallSite())

    async def campaign(self, value: bytes | str | None = None) -> None:
        """Wait until this object is the leader. There is no time limit, and the call keeps trying during an outage.

        Args:
            value: The value that observers see. The default is the value that was given before.

        Raises:
            LockError: The caller is already the leader and would wait for itself.
        """
        await self._campaign(CallSite(), value)

    async def proclaim(self, value: bytes | str) -> None:
        """Change the value that the election's leader publishes to observers, without giving up the leadership.

        Args:
            value: The new value, of at most 4,096 bytes.

        Raises:
            LockError: This object has not been elected.
            Fenced: The leadership was lost.
        """
        command = Command()
        command.proclaim.name, command.proclaim.token = self.lock._name, self.lock.token
        command.proclaim.value = as_bytes(value)
        await self._leasing.write(command, self.lock._name)

    async def resign(self) -> None:
        """Give up the leadership, which passes to the next candidate.

        Raises:
            LockError: This object has not been elected.
            LockNotOwnedError: The leadership was lost before this call.
            Retryable, OutcomeUnknown: The cluster was unavailable. The leadership is no longer renewed, and expires.
        """
        await self.lock.release()

    async def leader(self) -> bytes | None:
        """Return the value that the election's current leader has published, or None if there is no leader.

        Raises:
            Retryable: The cluster did not respond within the client's timeout.
        """
        info = await self.lock.info()
        return info.holder.value if info.HasField("holder") else None

    async def observe(self) -> AsyncIterator[bytes | None]:
        """Iterate over the values that the election's leaders publish. The iteration is endless and survives outages.

        Yields:
            The leader's current value, and then the new value whenever the leader or its value changes. The value is
            None while there is no leader. Of several changes in quick succession, only the last may be seen.

        Raises:
            ClientClosed: The client was closed.

        Example:
            async for address in client.election("scheduler").observe():
                print("the leader is now", address)
        """
        seen = 0
        while True:
            seen, value = await self.next_leader(seen)
            yield value

    async def next_leader(self, seen: int) -> tuple[int, bytes | None]:
        """Wait until the election's leader or its value changes. There is no time limit, even during an outage.

        Args:
            seen: The revision that the previous call returned, or 0 to get the current state.

        Returns:
            The revision of the change, and the leader's value or None.

        Raises:
            ClientClosed: The client was closed.
        """
        while True:
            try:
                info = await describe(self._leasing, self.lock._name, seen)
            except Retryable:
                await self._leasing.caller.pause(self._leasing.clock.now() + RETRY_PAUSE_S)
                continue
            if info.revision > seen or not seen:
                return max(info.revision, 1), info.holder.value if info.HasField("holder") else None

    async def _campaign(self, site: CallSite, value: bytes | str | None) -> None:
        if value is not None:
            self.lock._value = as_bytes(value)
        await self.lock._acquire(site, True, inf)
