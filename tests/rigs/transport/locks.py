"""A fake cluster with just enough of a lock service to show who holds and who waits."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable

from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import BatchResponse, Call, Reply
from ostraka.v1.lease_pb2 import GrantResponse, RenewResponse, RevokeResponse
from ostraka.v1.lock_pb2 import AcquireResponse, LockInfo, LockOwner, LocksResponse, ReleaseResponse
from tests.rigs.transport.cluster import FakeCluster, failing

WAIT_SECONDS_MAX = 20.0

_unavailable = failing(Status.UNAVAILABLE, pb.NO_LEADER)


class LockCluster(FakeCluster):
    """One node on which nothing expires. Responses promise `left_s`, so a slow machine loses no lock."""

    def __init__(self, left_s: float = 3600.0) -> None:
        super().__init__(1)
        self.nodes[0].behaviour = self._serve
        self.queues: defaultdict[bytes, list[int]] = defaultdict(list)
        """The holder of each lock, followed by its waiters."""
        self.leases: set[int] = set()
        self.labels: list[str] = []
        self.renewals = 0
        self.is_down = False
        self.loses_responses = False
        self._left_ms = int(left_s * 1000)
        self._changed = threading.Condition()

    @property
    def owners(self) -> list[int]:
        """Every holder and waiter."""
        return [owner for queue in self.queues.values() for owner in queue]

    def until(self, condition: Callable[[], object]) -> None:
        """Block until a request has made the condition true."""
        with self._changed:
            assert self._changed.wait_for(condition, WAIT_SECONDS_MAX)

    def _serve(self, call: Call) -> Reply | None:
        if self.is_down:
            return _unavailable(call)
        with self._changed:
            reply = self._apply(call)
            self._changed.notify_all()
        return None if self.loses_responses else reply

    def _apply(self, call: Call) -> Reply | None:
        command = call.command
        match command.WhichOneof("request"):
            case "batch":
                replies = [self._apply(Call(command=each)) for each in command.batch.commands]
                return Reply(batch=BatchResponse(replies=replies))
            case "acquire":
                queue = self.queues[command.acquire.name]
                self.labels.append(command.acquire.by.label)
                if command.acquire.owner not in queue and not (queue and command.acquire.no_wait):
                    queue.append(command.acquire.owner)
                return self._state(queue, command.acquire.owner)
            case "wait":
                reply = self._state(self.queues[command.wait.name], command.wait.owner)
                return _unavailable(call) if reply.acquire.position else reply  # The waiter asks again.
            case "release":
                return Reply(release=ReleaseResponse(released=self._end(command.release.owner)))
            case "grant":
                self.leases.add(command.grant.lease)
                return Reply(grant=GrantResponse())
            case "renew":
                self.renewals += 1
                alive = {*self.leases, *self.owners}
                left = [self._left_ms if lease in alive else 0 for lease in command.renew.leases]
                return Reply(renew=RenewResponse(remaining_ms=left))
            case "revoke":
                return Reply(revoke=RevokeResponse(revoked=self._end(command.revoke.lease)))
            case "locks":
                holder = LockOwner(value=b"leader") if self.queues[command.locks.name] else None
                return Reply(locks=LocksResponse(locks=[LockInfo(revision=2, holder=holder)]))
        return self.nodes[0].serve(call)

    def _state(self, queue: list[int], owner: int) -> Reply:
        if queue[:1] == [owner]:
            return Reply(acquire=AcquireResponse(token=owner, remaining_ms=self._left_ms))
        return Reply(acquire=AcquireResponse(position=queue.index(owner) if owner in queue else 0))

    def _end(self, owner: int) -> bool:
        existed = owner in self.leases or owner in self.owners
        self.leases.discard(owner)
        for queue in self.queues.values():
            queue[:] = [each for each in queue if each != owner]
        return existed
