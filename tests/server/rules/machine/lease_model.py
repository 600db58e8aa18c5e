"""A naive model of leases and locks as the API describes them, without limits, a deadline index or a store."""

from dataclasses import dataclass, field
from typing import Any

from ostraka.v1.common_pb2 import FENCED, INVALID, NO_SUCH_LEASE
from ostraka.v1.exchange_pb2 import Command


@dataclass
class Lease:
    ttl_ms: int
    deadline_ms: int
    lock: bytes = b""
    of_key: bool = False


@dataclass
class Lock:
    holder: int = 0
    grants: int = 0
    queue: dict[int, int] = field(default_factory=dict)
    """The waiting owners and their TTLs, in order."""


class Model:
    """The leases and locks of one shard.

    `perform` returns an error reason or a list of numbers, like the machine's results. The string "token" stands for a
    token, because the model knows only when a new one is issued.
    """

    def __init__(self) -> None:
        self.time_ms = 0
        self.leases: dict[int, Lease] = {}
        self.locks: dict[bytes, Lock] = {}
        self.keys: dict[bytes, int] = {}
        """The lease of each key, or 0 if it has none."""

    def advance_time(self, time_ms: int) -> None:
        self.time_ms = max(self.time_ms, time_ms)
        while ended := [(each.deadline_ms, name) for name, each in self.leases.items() if each.deadline_ms <= time_ms]:
            self._end(min(ended)[1])

    def perform(self, command: Command) -> Any:
        kind = command.WhichOneof("request")
        return getattr(self, f"_{kind}")(getattr(command, kind))

    def fence(self, name: bytes) -> int:
        """Return the number of the lock's current grant, or 0 if the lock is free."""
        lock = self.locks.get(name, Lock())
        return lock.grants if lock.holder else 0

    def _end(self, lease: int) -> None:
        gone = self.leases.pop(lease)
        self.keys = {key: each for key, each in self.keys.items() if each != lease}
        if not gone.lock:
            return
        lock = self.locks[gone.lock]
        lock.holder = 0
        while lock.queue and not lock.holder:
            owner = next(iter(lock.queue))
            ttl_ms = lock.queue.pop(owner)
            if owner not in self.leases:
                self._hold(gone.lock, owner, ttl_ms)

    def _hold(self, name: bytes, owner: int, ttl_ms: int) -> None:
        self.leases[owner] = Lease(ttl_ms, self.time_ms + ttl_ms, name)
        self.locks[name].holder = owner
        self.locks[name].grants += 1

    def _left(self, lease: int) -> int:
        return self.leases[lease].deadline_ms - self.time_ms

    def _grant(self, request: Any) -> Any:
        lease = self.leases.setdefault(request.lease, Lease(0, 0))
        lease.ttl_ms, lease.deadline_ms, lease.of_key = request.ttl_ms, self.time_ms + request.ttl_ms, False
        return [request.ttl_ms, request.lease]

    def _renew(self, request: Any) -> Any:
        for each in set(request.leases) & set(self.leases):
            lease = self.leases[each]
            if request.add:
                lease.deadline_ms += request.ttl_ms
            elif request.ttl_ms:
                lease.ttl_ms, lease.deadline_ms = request.ttl_ms, self.time_ms + request.ttl_ms
            else:
                lease.deadline_ms = max(lease.deadline_ms, self.time_ms + lease.ttl_ms)
        return [self._left(each) if each in self.leases else 0 for each in request.leases]

    def _revoke(self, request: Any) -> Any:
        keys = list(self.keys.values()).count(request.lease)
        if request.lease not in self.leases:
            return [0, 0]
        self._end(request.lease)
        return [1, keys]

    def _acquire(self, request: Any) -> Any:
        lock, owner = self.locks.setdefault(request.name, Lock()), request.owner
        if lock.holder == owner:
            return ["token", self._left(owner), 0, owner]
        if lock.holder and request.no_wait and owner not in lock.queue:
            return [0, 0, 0, owner]
        if owner not in lock.queue and owner in self.leases:
            return INVALID
        if not lock.holder:
            self._hold(request.name, owner, request.ttl_ms)
            return ["token", request.ttl_ms, 0, owner]
        lock.queue.setdefault(owner, request.ttl_ms)
        return [0, 0, list(lock.queue).index(owner) + 1, owner]

    def _release(self, request: Any) -> Any:
        lock = self.locks.get(request.name, Lock())
        if request.owner in lock.queue:
            del lock.queue[request.owner]
        elif lock.holder and (request.force or request.owner == lock.holder) and not request.only_waiting:
            keys = sum(lease == lock.holder for lease in self.keys.values())
            self._end(lock.holder)
            return [1, keys] if keys else [1]
        return [0]

    def _put(self, request: Any, lease: int = 0) -> Any:
        self.keys[request.key] = lease
        self._end_orphaned()
        return "put"

    def _end_orphaned(self) -> None:
        """End the leases that were created by a put and no longer have a key."""
        for lease in [name for name, each in self.leases.items() if each.of_key and name not in self.keys.values()]:
            self._end(lease)

    def _leased_put(self, request: Any) -> Any:
        if request.ttl_ms and request.lease not in self.leases:
            self.leases[request.lease] = Lease(request.ttl_ms, self.time_ms + request.ttl_ms, of_key=True)
        return self._put(request.put, request.lease) if request.lease in self.leases else NO_SUCH_LEASE

    def _delete(self, request: Any) -> Any:
        found = self.keys.pop(request.key, None)
        self._end_orphaned()
        return "nothing to delete" if found is None else "deleted"

    def _fenced(self, request: Any) -> Any:
        """Execute a fenced put, whose fences have the number of the grant in place of the token."""
        if any(fence.token != self.fence(fence.name) for fence in request.fences):
            return FENCED
        return self._put(request.put)
