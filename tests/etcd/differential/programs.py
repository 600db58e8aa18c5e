"""Generates random programs for etcd's API from a seed."""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

from google.protobuf.message import Message

from ostraka_server.wire import etcd_pb2 as pb

HEAD = 1_000_000
"""In a revision field, `HEAD + n` stands for the store's revision at the time of the step, plus n."""

INT64_MAX = 2**63 - 1
KEYS = (b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", b"c", b"\xff", b"\xff\xff")
"""etcd's sort is stable only for up to 12 keys. With more keys, the order of ties would be arbitrary."""
VALUES = (b"", b"\0", b"1", b"10", b"2", b"x", b"\xff\xfe")
LEASES = (1, 2, 0xABC, INT64_MAX, -5)
UNKNOWN_LEASE = 99
LONG_TTL_S = 3600
"""A lease with at least this TTL outlives every test. Shorter leases are revoked before anything uses them."""
NAMES = (b"x", b"y")


class Step(NamedTuple):
    method: str
    request: Message


def program_of(seed: int) -> list[Step]:
    """Return the program of a seed. Of every five, one has many requests without an effect, and one uses locks."""
    match seed % 5:
        case 3:
            return _repeating_program(seed, 60)
        case 4:
            return _recipe_program(seed, 60)
    return _data_program(seed, 120)


def _data_program(seed: int, length: int) -> list[Step]:
    """Return a program of KV, lease and watch requests."""
    requests = _Requests(Random(seed))
    kinds = (
        (8, "Range", requests.range),
        (8, "Put", requests.put),
        (2, "DeleteRange", requests.delete),
        (8, "Txn", requests.txn),
        (0.6, "Compact", requests.compact),
        (1.5, "LeaseGrant", requests.grant),
        (0.5, "LeaseRevoke", requests.lease_id),
        (0.5, "LeaseKeepAlive", requests.lease_id),
        (1, "LeaseTimeToLive", requests.time_to_live),
        (0.3, "LeaseLeases", pb.Empty),
        (2, "Watch", requests.watch),
    )
    return [*_grants(LEASES[:2]), *requests.steps(kinds, length)]


def _repeating_program(seed: int, length: int) -> list[Step]:
    """Return a program that keeps the store nearly empty, and sends each request twice.

    Many of its deletes find nothing, and the second request usually finds its work done already.
    """
    requests = _Requests(Random(seed))
    kinds = (
        (4, "Put", requests.put),
        (2, "Put", requests.touch),
        (4, "DeleteRange", requests.delete),
        (4, "Txn", requests.deleting_txn),
        (2, "Txn", requests.txn),
        (1, "Range", requests.range),
        (1, "Compact", requests.compact),
        (2, "LeaseGrant", requests.grant),
        (2, "LeaseRevoke", requests.lease_id),
        (1, "Watch", requests.watch),
    )
    return [*_grants(LEASES), *(step for step in requests.steps(kinds, length) for _ in range(2))]


def _recipe_program(seed: int, length: int) -> list[Step]:
    """Return a program in which several leases compete for locks and elections."""
    requests = _Requests(Random(seed))
    kinds = (
        (4, "Lock", requests.lock),
        (3, "Unlock", requests.unlock),
        (4, "Campaign", requests.campaign),
        (3, "Proclaim", requests.proclaim),
        (3, "Resign", requests.resign),
        (2, "Leader", requests.leader),
        (1, "Observe", requests.leader),
        (0.5, "LeaseRevoke", requests.lease_id),
    )
    return [*_grants(LEASES), *requests.steps(kinds, length)]


def queue_key(name: bytes, lease: int) -> bytes:
    """Return the key with which a lease waits for a lock or an election."""
    return b"%s/%x" % (name, lease)


def in_range(key: bytes, start: bytes, end: bytes) -> bool:
    """Return whether a key is selected by the fields `key` and `range_end` of a request."""
    return start <= key and (end == b"\0" or key < end) if end else key == start


def _grants(leases: tuple[int, ...]) -> list[Step]:
    return [Step("LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=LONG_TTL_S)) for lease in leases]


class _Requests:
    """Makes random requests. Most are valid, and they share few keys, so that they affect each other."""

    def __init__(self, random: Random) -> None:
        self._random = random

    def steps(self, kinds: tuple[tuple[float, str, Callable[[], Message]], ...], length: int) -> list[Step]:
        chosen = self._random.choices(kinds, [weight for weight, _, _ in kinds], k=length)
        return [Step(method, make()) for _, method, make in chosen]

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _one_of(self, *choices):
        return self._random.choice(choices)

    def _key(self) -> bytes:
        return b"" if self._chance(0.01) else self._one_of(*KEYS)

    def _span(self, probability: float) -> dict[str, bytes]:
        """Return a range with the given probability, and otherwise a single key. The range may be empty."""
        if not self._chance(probability):
            return {"key": self._key()}
        key, end = self._one_of(
            (b"\0", b"\0"),
            (b"\0", b"\0"),
            (self._key(), b"\0"),
            (b"a", b"b"),
            sorted((self._key(), self._key())),
            (self._key(), self._key()),
        )
        return {"key": key, "range_end": end}

    def _revision(self) -> int:
        if self._chance(0.1):
            return self._one_of(0, -1, -INT64_MAX - 1, INT64_MAX)
        return HEAD + self._one_of(0, 0, -1, -1, -2, -3, -4, -6, -10, 1, 2)

    def _lease(self) -> int:
        return self._one_of(*LEASES, *LEASES[:2] * 3, UNKNOWN_LEASE)

    def range(self) -> pb.RangeRequest:
        request = pb.RangeRequest(
            **self._span(0.8),
            limit=self._one_of(0, 0, 0, 1, 1, 2, 3, -1, INT64_MAX),
            serializable=self._chance(0.15),
            keys_only=self._chance(0.15),
            count_only=self._chance(0.1),
        )
        if self._chance(0.5):
            request.sort_order, request.sort_target = self._random.randrange(3), self._random.randrange(5)
        if self._chance(0.25):
            request.revision = self._revision()
        for bound in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self._chance(0.1):
                setattr(request, bound, self._revision())
        return request

    def put(self) -> pb.PutRequest:
        request = pb.PutRequest(
            key=self._key(), prev_kv=self._chance(0.4), ignore_value=self._chance(0.1), ignore_lease=self._chance(0.1)
        )
        if self._chance(0.1 if request.ignore_value else 1):
            request.value = self._one_of(*VALUES)
        if self._chance(0.1 if request.ignore_lease else 0.3):
            request.lease = self._lease()
        return request

    def touch(self) -> pb.PutRequest:
        return pb.PutRequest(key=self._key(), prev_kv=self._chance(0.5), ignore_value=True, ignore_lease=True)

    def deleting_txn(self) -> pb.TxnRequest:
        """Return a transaction whose branches have a delete, and at most one other operation before or after it."""

        def branch() -> list[pb.RequestOp]:
            operations = [pb.RequestOp(request_delete_range=self.delete())]
            if self._chance(0.6):
                operations.insert(self._one_of(0, 1), self._operation(1))
            return operations

        return pb.TxnRequest(compare=[self._compare()], success=branch(), failure=branch())

    def delete(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(**self._span(0.25), prev_kv=self._chance(0.5))

    def txn(self, depth: int = 0) -> pb.TxnRequest:
        return pb.TxnRequest(
            compare=[self._compare() for _ in range(self._one_of(0, 1, 1, 1, 2))],
            success=[self._operation(depth) for _ in range(self._one_of(0, 1, 2, 2, 3))],
            failure=[self._operation(depth) for _ in range(self._one_of(0, 1, 1, 2))],
        )

    def _operation(self, depth: int) -> pb.RequestOp:
        kind = self._random.random()
        if kind < 0.005:
            return pb.RequestOp()
        if kind < 0.35:
            return pb.RequestOp(request_put=self.put())
        if kind < 0.5:
            return pb.RequestOp(request_delete_range=self.delete())
        if kind < 0.7 and depth < 2:
            return pb.RequestOp(request_txn=self.txn(depth + 1))
        return pb.RequestOp(request_range=self.range())

    def _compare(self) -> pb.Compare:
        operands = (
            {"version": self._one_of(0, 0, 1, 1, 2, 3, -1)},
            {"create_revision": self._one_of(0, self._revision())},
            {"mod_revision": self._revision()},
            {"value": self._one_of(*VALUES)},
            {"lease": self._one_of(0, self._lease())},
        )
        target = self._random.randrange(len(operands))
        # An operand that is missing or belongs to another target counts as zero.
        operand = self._one_of({}, *operands) if self._chance(0.05) else operands[target]
        return pb.Compare(**self._span(0.25), result=self._random.randrange(4), target=target, **operand)

    def compact(self) -> pb.CompactionRequest:
        return pb.CompactionRequest(revision=self._revision(), physical=self._chance(0.3))

    def grant(self) -> pb.LeaseGrantRequest:
        ttl = self._one_of(0, -1, 1, 2, 3, 9_000_000_001, INT64_MAX) if self._chance(0.3) else LONG_TTL_S
        return pb.LeaseGrantRequest(ID=self._one_of(0, *LEASES), TTL=ttl)

    def lease_id(self) -> pb.LeaseId:
        return pb.LeaseId(ID=0 if self._chance(0.05) else self._lease())

    def time_to_live(self) -> pb.LeaseTimeToLiveRequest:
        return pb.LeaseTimeToLiveRequest(ID=self.lease_id().ID, keys=self._chance(0.7))

    def watch(self) -> pb.WatchRequest:
        if self._chance(0.15):
            return pb.WatchRequest(cancel_request={"watch_id": self._one_of(1, 2, 3, 7)})
        if self._chance(0.1):
            return pb.WatchRequest(progress_request={})
        create = pb.WatchCreateRequest(
            **self._span(0.7),
            start_revision=self._revision() if self._chance(0.4) else 0,
            filters=self._one_of([], [], [], [0], [1], [0, 1]),
            prev_kv=self._chance(0.5),
            watch_id=self._one_of(0, 0, 0, 2, 7),
            fragment=self._chance(0.2),
        )
        return pb.WatchRequest(create_request=create)

    def _contender(self) -> tuple[bytes, int]:
        return self._one_of(*NAMES), self._lease()

    def lock(self) -> pb.LockRequest:
        name, lease = self._contender()
        return pb.LockRequest(name=name, lease=lease)

    def unlock(self) -> pb.UnlockRequest:
        return pb.UnlockRequest(key=b"" if self._chance(0.03) else queue_key(*self._contender()))

    def campaign(self) -> pb.CampaignRequest:
        name, lease = self._contender()
        return pb.CampaignRequest(name=name, lease=lease, value=self._one_of(*VALUES))

    def _leader_key(self) -> pb.LeaderKey | None:
        """Return a leader key. The runner replaces the revision `HEAD` with the key's real creation revision."""
        if self._chance(0.05):
            return None
        name, lease = self._contender()
        revision = HEAD if self._chance(0.85) else HEAD - 1
        return pb.LeaderKey(name=name, key=queue_key(name, lease), rev=revision, lease=lease)

    def proclaim(self) -> pb.ProclaimRequest:
        return pb.ProclaimRequest(leader=self._leader_key(), value=self._one_of(*VALUES))

    def resign(self) -> pb.ResignRequest:
        return pb.ResignRequest(leader=self._leader_key())

    def leader(self) -> pb.LeaderRequest:
        return pb.LeaderRequest(name=self._one_of(*NAMES))
