"""A client of etcd's API that calls gRPC directly, which is the cheapest way for Python."""

from collections.abc import Iterable, Iterator, Sequence
from queue import SimpleQueue
from typing import Any

import grpc

from ostraka_server.wire import etcd_pb2 as pb

TXN_OPERATIONS_MAX = 128
"""The limit of etcd's default configuration."""
TXNS_IN_FLIGHT = 8
LEASE_TTL_S = 600
ANY_MESSAGE_SIZE = [("grpc.max_receive_message_length", -1)]


def chunks[Item](items: Sequence[Item], size: int = TXN_OPERATIONS_MAX) -> list[Sequence[Item]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


def end_of(prefix: bytes) -> bytes:
    """Return the end of the range of keys with a prefix, whose last byte must not be 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


class EtcdClient:
    """A connection to one node. The attributes that are named after RPCs take and return their messages."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.channel = grpc.insecure_channel(endpoint, [*ANY_MESSAGE_SIZE, ("grpc.use_local_subchannel_pool", 1)])
        self.put = self._rpc("KV/Put", pb.PutResponse)
        self.range = self._rpc("KV/Range", pb.RangeResponse)
        self.delete_range = self._rpc("KV/DeleteRange", pb.DeleteRangeResponse)
        self.txn = self._rpc("KV/Txn", pb.TxnResponse)
        self.compact = self._rpc("KV/Compact", pb.HeaderResponse)
        self.lease_grant = self._rpc("Lease/LeaseGrant", pb.LeaseResponse)
        self.lease_revoke = self._rpc("Lease/LeaseRevoke", pb.HeaderResponse)
        self.lease_leases = self._rpc("Lease/LeaseLeases", pb.LeaseLeasesResponse)
        self.lease_time_to_live = self._rpc("Lease/LeaseTimeToLive", pb.LeaseTimeToLiveResponse)
        self.lease_keep_alive = self._rpc("Lease/LeaseKeepAlive", pb.LeaseResponse, is_stream=True)
        self.watch = self._rpc("Watch/Watch", pb.WatchResponse, is_stream=True)
        self.status = self._rpc("Maintenance/Status", pb.StatusResponse)
        self.member_list = self._rpc("Cluster/MemberList", pb.MemberListResponse)

    def close(self) -> None:
        self.channel.close()

    def is_leader(self) -> bool:
        status = self.status(pb.Empty(), timeout=1)
        return bool(status.leader == status.header.member_id)

    def get(self, key: bytes) -> Any:
        return self.range(pb.RangeRequest(key=key))

    def scan(self, prefix: bytes, **options: Any) -> Any:
        return self.range(pb.RangeRequest(key=prefix, range_end=end_of(prefix), **options))

    def revision(self) -> int:
        return int(self.get(b"absent").header.revision)

    def put_many(self, items: Sequence[tuple[bytes, bytes]], lease: int = 0) -> None:
        """Write keys in concurrent transactions of the largest size."""
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease)) for key, value in items]
        for group in chunks(chunks(puts), TXNS_IN_FLIGHT):
            for call in [self.txn.future(pb.TxnRequest(success=operations)) for operations in group]:
                call.result()

    def get_many(self, keys: Sequence[bytes]) -> list[Any]:
        """Read existing keys in transactions of the largest size."""
        gets = [pb.RequestOp(request_range=pb.RangeRequest(key=key)) for key in keys]
        results = [self.txn(pb.TxnRequest(success=operations)) for operations in chunks(gets)]
        return [response.response_range.kvs[0] for result in results for response in result.responses]

    def rewrite(self, keys: Sequence[bytes]) -> None:
        """Read keys, and write them again on condition that they are unchanged."""
        found = self.get_many(keys)
        compares = [pb.Compare(key=each.key, target=pb.Compare.MOD, mod_revision=each.mod_revision) for each in found]
        puts = [pb.RequestOp(request_put=pb.PutRequest(key=each.key, value=each.value)) for each in found]
        assert self.txn(pb.TxnRequest(compare=compares, success=puts)).succeeded

    def grant(self, count: int = 1) -> list[int]:
        """Grant leases concurrently, and return their IDs."""
        request = pb.LeaseGrantRequest(TTL=LEASE_TTL_S)
        return [call.result().ID for call in [self.lease_grant.future(request) for _ in range(count)]]

    def _rpc(self, name: str, response: Any, *, is_stream: bool = False) -> Any:
        create: Any = self.channel.stream_stream if is_stream else self.channel.unary_unary
        return create(f"/etcdserverpb.{name}", lambda request: request.SerializeToString(), response.FromString)


class WatchStream:
    """One stream with a watch of each prefix. The watches exist once it is constructed."""

    def __init__(self, client: EtcdClient, prefixes: Iterable[bytes], **options: Any) -> None:
        self._requests = SimpleQueue[pb.WatchRequest | None]()
        self._responses = client.watch(iter(self._requests.get, None))
        watches = [pb.WatchCreateRequest(key=prefix, range_end=end_of(prefix), **options) for prefix in prefixes]
        for watch in watches:
            self._requests.put(pb.WatchRequest(create_request=watch))
        for _ in watches:
            assert next(self._responses).created
        self.events: Iterator[Any] = (event for response in self._responses for event in response.events)

    def request_progress(self) -> None:
        """Request a progress notification, and wait for it. No event may be pending."""
        self._requests.put(pb.WatchRequest(progress_request=pb.Empty()))
        next(self._responses)

    def close(self) -> None:
        self._responses.cancel()
        self._requests.put(None)
