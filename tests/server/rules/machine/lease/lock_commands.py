"""Commands that acquire and release locks, and renew leases."""

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lease_pb2 import RenewRequest
from ostraka.v1.lock_pb2 import AcquireRequest, ReleaseRequest


def acquire(name: bytes, owner: int, ttl_ms: int = 1000, no_wait: bool = False) -> Command:
    return Command(acquire=AcquireRequest(name=name, owner=owner, ttl_ms=ttl_ms, no_wait=no_wait))


def release(name: bytes, owner: int, only_waiting: bool = False) -> Command:
    return Command(release=ReleaseRequest(name=name, owner=owner, force=not owner, only_waiting=only_waiting))


def renew(leases: list[int], ttl_ms: int, add: bool) -> Command:
    return Command(renew=RenewRequest(leases=leases, ttl_ms=ttl_ms, add=add))
