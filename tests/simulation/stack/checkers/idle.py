"""I1: an idle cluster keeps no state from finished requests.

The checker inspects every field of the node and client classes that hold pending work, so new fields are covered
automatically. `KEPT` lists the fields that may be non-empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set, Sized
from typing import Any

from tests.audit import fields
from tests.simulation.stack.simulator.cluster import Cluster

KEPT: Mapping[str, Set[str]] = {
    # on nodes
    "admission.Admission": {"_decoded_rejections", "_interval_end"},
    "pacing.Pacer": {"_node", "_wait_s", "_pipelines"},
    "pacing._Turns": {"_served"},
    "gateway.Gateway": {"_node", "backend", "watches_rejected"},
    "shard_client.ShardClient": {"forwarded_calls", "_node", "_addresses", "_relayed", "_turn", "_disconnected"},
    "rpc.RpcClient": {"_node", "_last_id"},
    "rpc.RpcServer": {"_last_id"},
    "legacy.LegacyAdapter": {"_levels", "_addresses", "_nonce"},
    "exchange_service.ExchangeService": {"streams", "_open", "streams_rejected", "streams_cut", "replies_dropped"},
    "proposals.PendingWrites": {"_entry_bytes_max", "_due"},
    "deadlines.DeadlineQueue": {"_earliest", "_next_scan_from"},
    "read_index.PendingReads": {"_next_number", "_fresh", "_number_for_watches"},
    "index.RangeIndex": set(),
    "local_reads.LocalReads": {"_step_rows"},
    "lock_waits.LockWaits": set(),
    "claim_waits.ClaimWaits": {"_checked_state", "_last_id", "_aborted"},
    "staging.Staging": {"_ballot", "ended_reads"},
    "coordinator.Coordinator": {"_attempts_started"},
    "resolver.Resolver": set(),
    "applier.Backlog": {"_last"},
    "source.SnapshotSource": {"_used_at", "taken", "sent_bytes"},
    "sink.SnapshotSink": {"installed", "refused", "received_bytes", "_too_large", "_owner", "_requests", "_unanswered"},
    # in clients, and between nodes
    "batcher.Batcher": set(),
    "batcher._Queue": {"_lane_top"},
    "writer.Sessions": {"_current", "_registrations"},
    "writer.Writer": set(),
    "writer.Session": {"client", "shard", "key", "_next", "_lowest", "_slot"},
    "connection.Connection": {"address", "_expiry_at", "_retiring"},
    "lease.Leasing": {"timeout", "holds", "name"},
}
"""The exempt fields by module and class: times, names, settings and monotonic counters."""


SHALLOW = {"exchange_service.ExchangeService", "source.SnapshotSource", "sink.SnapshotSink"}
"""Classes whose references are not followed, because those objects are inspected from other roots."""


def left_over(cluster: Cluster) -> list[str]:
    """Describe the leftover state by class and field."""
    roots: list[Any] = [client for client in cluster.clients if client.process.alive]
    inboxes = []
    for host in [host for host in cluster.nodes if host.serves]:
        node, groups, hosted = host.up.node, host.up.replicas.groups.values(), host.up.replicas.hosted.values()
        roots += (node.gateway._admission, node.gateway, node.remote, *node.peers.incoming, node.services.exchange)
        roots += (host.up.serving.transactions,)
        roots += (each for one in hosted for each in (one.source, one.sink))
        for group in groups:
            roots += (
                group.proposer.writes,
                group.read_index.pending,
                group._local,
                group._waits._locks,
            )
            roots += (group._waits._claims, group.machine.staging)
            roots += (group.applier._backlog, group.watches._waiting, group.watches._index)
            inboxes += [f"group.Group._inbox = {group._inbox!r:.80}"] if group._inbox else []
    return list(dict.fromkeys([*inboxes, *_leftovers(roots)]))


def _leftovers(objects: list[Any]) -> Iterator[str]:
    seen = set[int]()
    while objects:
        instance = objects.pop()
        if id(instance) in seen:
            continue
        seen.add(id(instance))
        kind = f"{type(instance).__module__.rpartition('.')[2]}.{type(instance).__name__}"
        for name in fields(instance):
            value = getattr(instance, name, None)
            if kind in KEPT and name not in KEPT[kind] and isinstance(value, int | float | Sized) and value:
                yield f"{kind}.{name} = {value!r:.80}"
            objects += _product_objects(value) if kind not in SHALLOW else ()


def _product_objects(value: Any) -> list[Any]:
    """Return the product's objects in a field, which are inspected in turn."""
    within = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple | set) else (value,)
    return [
        each for each in within if type(each).__module__.startswith("ostraka") and "_pb2" not in type(each).__module__
    ]
