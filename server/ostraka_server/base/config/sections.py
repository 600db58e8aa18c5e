"""The sections of a node's configuration."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from ostraka_server.base.config.parsers import parse_file, parse_keys, parse_name_patterns, parse_version
from ostraka_server.base.config.settings import About

KiB = 1024
MiB = 1024 * KiB
DAY_MS = 24 * 3600 * 1000
WEEK_MS = 7 * DAY_MS
YEAR_MS = 365 * DAY_MS

ETCD_VERSION = "3.6.6"
"""The release of etcd whose API is served. "The reported version" in api/etcd/DESIGN.md says what depends on it."""

REPLICATION_FACTORS = (1, 3, 5, 7)
"""An even number of voters tolerates no more failures than the odd number below it."""

CLIENT_BYTES = 160 * KiB
"""The memory that a node needs for each client. A TLS connection with its streams uses about two thirds of it."""

CLIENTS_MIN = 1024
CLIENTS_MAX = 50_000
"""The bounds on the number of clients that is derived from the memory."""

STREAMS_PER_CLIENT = 2
"""The streams that the derived limits allow for each client, which has two while it replaces one."""

REQUESTS_MIN = 2048
REQUESTS_MAX = 16_384
"""The bounds on the concurrent requests of a port, unless `limits.rpcs_max` is set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Paxos:
    """Timing and pipelining of the consensus protocol."""

    heartbeat_ms: Annotated[
        int, About("Longest interval between two messages from a leader to a follower.", high=60_000)
    ] = 150
    election_timeout_ms: Annotated[
        int,
        About(
            "A replica starts an election if it receives nothing from a leader for a random time between this value "
            "and twice this value.",
            high=600_000,
        ),
    ] = 700
    window_entries: Annotated[
        int,
        About(
            "Maximum number of log entries that a leader has proposed but that are not yet decided. Further writes "
            "wait, and count as requests in flight.",
            is_internal=True,
        ),
    ] = 64
    window_bytes: Annotated[
        int, About("Maximum total size of the entries that are proposed but not yet decided.", is_internal=True)
    ] = 8 * MiB


@dataclass(frozen=True, slots=True, kw_only=True)
class Log:
    """Segment size and retention of the acceptor log."""

    segment_bytes: Annotated[
        int, About("Size of one log segment file. Segments are preallocated.", low=144 * KiB, is_internal=True)
    ] = 64 * MiB
    retain_entries: Annotated[
        int,
        About(
            "Number of log entries that each shard keeps so that a lagging replica can catch up without a snapshot. "
            "When there are more, the log is truncated to half this number."
        ),
    ] = 100_000
    retain_bytes: Annotated[
        int,
        About(
            "Total size of the log entries that each shard keeps for lagging replicas. When there are more, the log "
            "is truncated to half this size."
        ),
    ] = 256 * MiB


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    """Flushing and caching of the store, which holds a checkpoint of the applied log."""

    flush_interval_ms: Annotated[
        int,
        About(
            "Interval at which applied entries are flushed to the store. A flush starts earlier if they use too "
            "much memory.",
            is_internal=True,
        ),
    ] = 10_000
    unflushed_entries_max: Annotated[
        int,
        About(
            "Maximum number of applied entries that are waiting to be flushed. At this limit a replica stops "
            "applying, and a leader stops proposing, until the store catches up.",
            is_internal=True,
        ),
    ] = 4096
    cache_bytes: Annotated[
        int, About("Memory for cached rows of the store. Rows that were not used recently are evicted.", low=0)
    ] = 64 * MiB


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """Automatic compaction. A version stays readable while it is within all limits; the leader's settings apply."""

    age_ms: Annotated[
        int,
        About(
            "How long a replaced or deleted version stays readable before it is compacted. 0 disables compaction by "
            "age.",
            low=0,
            high=10 * YEAR_MS,
        ),
    ] = 3_600_000
    revisions: Annotated[
        int,
        About(
            "Maximum number of recent revisions that stay readable in each shard. 0 disables compaction by count.",
            low=0,
        ),
    ] = 1_000_000
    retain_bytes: Annotated[
        int,
        About(
            "Maximum disk space for the replaced and deleted versions that stay readable in each shard. 0 disables "
            "compaction by size.",
            low=0,
        ),
    ] = 0
    discard_if_disk_low: Annotated[
        bool,
        About(
            "Compact history that is within these limits if a disk is almost full, instead of rejecting writes. Use "
            "the same value on all nodes."
        ),
    ] = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The periodic comparison of the rows of replicas, and the repair of a replica that has diverged."""

    interval_ms: Annotated[
        int,
        About(
            "Time between two comparisons of all rows of a shard's replicas. The leader's setting applies. With 0, "
            "rows are compared only by `ostraka check`, after a snapshot, and before a voter is removed.",
            low=0,
            high=YEAR_MS,
        ),
    ] = DAY_MS
    keys_per_s: Annotated[
        int,
        About(
            "Maximum rate of the periodic comparison, for all shards that a node leads. A long value counts as "
            "several keys."
        ),
    ] = 10_000
    repair: Annotated[
        bool,
        About("Rebuild a replica on this node if a majority of the voters contradicts it, at most once in 24 hours."),
    ] = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Upgrade:
    """Automatic completion of a rolling upgrade."""

    finish_after_ms: Annotated[
        int,
        About(
            "Finish an upgrade automatically once all nodes have run the new release for this long. "
            "After that, the cluster cannot be downgraded. With 0, only `ostraka upgrade --finish` finishes an "
            "upgrade.",
            low=0,
            high=YEAR_MS,
        ),
    ] = DAY_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Split:
    """Thresholds above which a shard is split automatically."""

    above_bytes: Annotated[
        int,
        About(
            "Split a shard automatically when its current keys and values exceed this size, such as 512MiB. The "
            "threshold rises while many shards are nearly empty. 0 disables splitting by size.",
            low=0,
        ),
    ] = 0
    above_operations: Annotated[
        int,
        About(
            "Split a shard automatically when more than this number of keys per second are read or written in it, and "
            "a key divides those requests. 0 disables splitting by load.",
            low=0,
        ),
    ] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Admission and removal of nodes, and the placement of shards on them. Use the same values on all nodes."""

    replicas: Annotated[
        int,
        About(
            "Replication factor of a newly formed cluster: the number of nodes that store each shard. Use 1, 3, 5 or "
            "7. With 0, the factor is 5 if there are exactly five members, and otherwise 3. Use `ostraka placement "
            "--replicas` to change the factor of an existing cluster.",
            low=0,
            high=max(REPLICATION_FACTORS),
        ),
    ] = 0
    dead_after_ms: Annotated[
        int,
        About(
            "Rebuild the replicas of a node on other nodes once it has been unreachable for this long. 0 disables "
            "automatic repair.",
            low=0,
            high=WEEK_MS,
        ),
    ] = 300_000
    stable_after_ms: Annotated[
        int,
        About(
            "A node that was unreachable receives new replicas only after it has been reachable again for this long.",
            low=0,
            high=WEEK_MS,
            is_internal=True,
        ),
    ] = 30_000
    admit: Annotated[
        Literal["manual", "auto"],
        About(
            "How a node that was started with join is admitted: manual waits for `ostraka node add` or `ostraka node "
            "replace`, and auto admits every node that has a valid certificate. auto requires TLS. Use the same value "
            "on all nodes."
        ),
    ] = "manual"
    copy_bytes_per_s: Annotated[
        int,
        About("Maximum rate at which this node receives copies of shards in which it does not vote yet.", low=64 * KiB),
    ] = 32 * MiB
    removed_linger_ms: Annotated[
        int,
        About(
            "How long a node keeps running after it was removed from the cluster, so that its clients can ask it for "
            "the remaining nodes.",
            low=0,
            high=WEEK_MS,
            is_internal=True,
        ),
    ] = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits on requests and connections. The error for a rejected request names the limit."""

    key_bytes_max: Annotated[int, About("Maximum size of a key.")] = 4 * KiB
    value_bytes_max: Annotated[int, About("Maximum size of a value.", low=0)] = 1 * MiB
    request_bytes_max: Annotated[int, About("Maximum size of a request, or of one frame on an Exchange stream.")] = (
        4 * MiB
    )
    range_response_bytes_max: Annotated[
        int,
        About(
            "Maximum size of one page of a range or of a watch's events. Clients fetch the rest in further pages.",
            is_internal=True,
        ),
    ] = 2 * MiB
    txn_operations_max: Annotated[
        int,
        About(
            "Maximum number of compares in a transaction, and of operations in each of its two branches. Nested "
            "transactions count towards the limit."
        ),
    ] = 128
    calls_in_flight_max: Annotated[
        int,
        About(
            "Maximum number of requests that a node processes concurrently. Further requests are rejected as "
            "overloaded.",
            is_internal=True,
        ),
    ] = 8192
    calls_in_flight_bytes_max: Annotated[
        int, About("Maximum total size of the requests that a node processes concurrently.", is_internal=True)
    ] = 64 * MiB
    wait_ms_max: Annotated[
        int,
        About(
            "Target for the queueing delay of running requests, apart from their time on the network. Further requests "
            "wait for their turn.",
            is_internal=True,
        ),
    ] = 5
    read_point_wait_ms: Annotated[
        int,
        About(
            "How long a node that hears no leader waits before it rejects a request that the client can send to "
            "another node. It also limits the wait of a read that allows stale data. While the node hears the leader, "
            "other reads wait for up to `paxos.election_timeout_ms`.",
            is_internal=True,
        ),
    ] = 500
    bite_rows: Annotated[
        int,
        About(
            "Number of rows that a range read or the replay of a watch examines before it yields to other requests. A "
            "long value counts as several rows, and 16 keys that are only counted count as one.",
            is_internal=True,
        ),
    ] = 500
    calls_per_stream_max: Annotated[
        int,
        About("Maximum number of requests in flight on one Exchange stream, not counting watches.", is_internal=True),
    ] = 4096
    watches_max: Annotated[
        int,
        About(
            "Number of watches above which a node rejects new ones. A watch counts once for each shard that it covers. "
            "Watches that have already started are accepted up to twice this number."
        ),
    ] = 50_000
    unsent_bytes_per_stream_max: Annotated[
        int,
        About(
            "Maximum size of the responses that a client has not yet read from one Exchange stream. From half of "
            "it, further requests are delayed. Above it, the stream is closed if the client has stopped reading.",
            is_internal=True,
        ),
    ] = 32 * MiB
    unsent_bytes_max: Annotated[
        int,
        About(
            "Maximum size of the unread responses on all ports. Above it, large reads are delayed, and the largest "
            "streams whose clients have stopped reading are closed.",
            is_internal=True,
        ),
    ] = 128 * MiB
    memory_bytes: Annotated[
        int,
        About(
            "Memory from which the node derives the number of clients that it accepts: one for every 160 KiB, from "
            "1,024 to 50,000. With 0, it is the memory limit of the node's container, or else the "
            "machine's memory. Half of it may hold large responses of etcd's API.",
            low=0,
        ),
    ] = 0
    streams_max: Annotated[
        int,
        About(
            "Maximum number of open Exchange streams. With 0, it is twice the number of clients.",
            low=0,
            is_internal=True,
        ),
    ] = 0
    rpcs_max: Annotated[
        int,
        About(
            "Maximum number of concurrent RPCs on a port. Each method that streams or waits for a lock is counted "
            "separately from the requests. With 0, such a method may have two RPCs for each client, and the requests "
            "are limited to one for each client, but to at least 2,048 and at most 16,384.",
            low=0,
            is_internal=True,
        ),
    ] = 0
    streams_per_connection_max: Annotated[
        int,
        About(
            "Maximum number of concurrent RPCs on one connection. Further RPCs wait in the client or are rejected. "
            "With 0, a connection may have about 1,024 requests, and its idle streams are not counted.",
            low=0,
            is_internal=True,
        ),
    ] = 0
    connections_max: Annotated[
        int,
        About(
            "Maximum number of client connections on a port. Further connections are closed. With 0, it is the number "
            "of clients, or three times that on etcd's JSON port.",
            low=0,
        ),
    ] = 0
    disk_reserve_bytes: Annotated[
        int,
        About(
            "Disk space to keep free. New data is rejected while the free space is below this value plus one log "
            "segment. Renewals, deletes, compaction and administration continue.",
            low=0,
        ),
    ] = 256 * MiB
    connection_idle_ms: Annotated[int, About("Close a client connection that has had no RPC for this long.")] = 600_000
    connection_age_ms: Annotated[
        int,
        About(
            "Ask a client to reconnect when its connection is about this old. No request fails because of it.",
            high=WEEK_MS,
        ),
    ] = 3_600_000
    connection_age_grace_ms: Annotated[
        int,
        About(
            "Close an Exchange stream that is still open this long after the client was asked to reconnect.",
            high=WEEK_MS,
            is_internal=True,
        ),
    ] = 90_000
    queue_metrics_max: Annotated[
        int, About("Maximum number of work queues for which a node exports metrics. 0 turns these metrics off.", low=0)
    ] = 100
    default_timeout_ms: Annotated[int, About("Timeout for a request that has no deadline of its own.")] = 5_000
    timeout_ms_max: Annotated[int, About("Maximum timeout of a request. Longer deadlines are shortened to it.")] = (
        60_000
    )

    @property
    def clients(self) -> int:
        """The number of clients for which there is memory. A node sets `memory_bytes` when it starts."""
        if not self.memory_bytes:
            return CLIENTS_MAX
        return min(max(self.memory_bytes // CLIENT_BYTES, CLIENTS_MIN), CLIENTS_MAX)

    @property
    def connections_allowed(self) -> int:
        """The limit on the connections of a gRPC port."""
        return self.connections_max or self.clients

    @property
    def http_connections_allowed(self) -> int:
        """The limit on the connections of an HTTP/1.1 port, where each stream needs a connection of its own."""
        return self.connections_max or (1 + STREAMS_PER_CLIENT) * self.clients

    @property
    def requests_allowed(self) -> int:
        """The limit on the concurrent unary RPCs of a port that do not wait for an event."""
        return self.rpcs_max or min(max(self.clients, REQUESTS_MIN), REQUESTS_MAX)

    @property
    def long_rpcs_allowed(self) -> int:
        """The limit on the concurrent RPCs of each other method of a port."""
        return self.rpcs_max or max(STREAMS_PER_CLIENT * self.clients, self.streams_max + 1)

    @property
    def exchange_streams_allowed(self) -> int:
        """The limit on Exchange streams."""
        return self.streams_max or STREAMS_PER_CLIENT * self.clients


def _file(meaning: str) -> About:
    return About(meaning, parse=parse_file, default="none")


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls:
    """Certificate files in PEM format. A node reloads them when they change."""

    cert: Annotated[
        Path | None,
        _file(
            "PEM file with this node's certificate, followed by any intermediate CA certificates. The certificate "
            "must contain the node's name. If set, all ports accept only TLS."
        ),
    ] = None
    key: Annotated[Path | None, _file("PEM file with the private key for tls.cert.")] = None
    ca: Annotated[Path | None, _file("PEM file with the certificates of the CAs that sign node certificates.")] = None
    node_names: Annotated[
        tuple[str, ...],
        About(
            "A certificate from tls.ca counts as a node only if its common name or one of its DNS names is in this "
            "list. Write NAME,... or, in the file, a list. A * matches any characters except dots. `ostraka certs` "
            "gives every node the name node.ostraka.internal, which is the default. Every name is allowed by default "
            "only if require_tls is false, or if all ports listen on loopback addresses.",
            parse=parse_name_patterns,
            default="node.ostraka.internal",
        ),
    ] = ()
    client_ca: Annotated[
        Path | None,
        _file(
            "PEM file with the certificates of the CAs that sign client certificates. If set, the client port "
            "requires a certificate (mutual TLS), and the status page a certificate or a token."
        ),
    ] = None
    http_ca: Annotated[
        Path | None,
        _file(
            "PEM file with the certificates of the CAs that sign certificates for the HTTP port. If set, the HTTP "
            "port requires a certificate."
        ),
    ] = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Logging:
    """Level and format of the log that a node writes to standard error."""

    level: Annotated[Literal["debug", "info", "warning", "error"], About("Lowest severity that is logged.")] = "info"
    format: Annotated[
        Literal["console", "json"],
        About("Log format: console for human-readable lines, or json for one JSON object per line."),
    ] = "console"
    slow_request_ms: Annotated[
        int,
        About(
            "Log the requests that take at least this long, at the level info and at a limited rate. 0 disables that.",
            low=0,
            high=3_600_000,
        ),
    ] = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """This node's part of access control. The mode, the users and the roles are stored in the cluster."""

    admin_token_file: Annotated[
        Path | None,
        _file(
            "File with a token that always acts as an admin on this node, for an operator who is locked out. The "
            "node rereads the file when it changes."
        ),
    ] = None
    audit_prefixes: Annotated[
        tuple[bytes, ...],
        About(
            "Key prefixes whose writes this node records in its audit log, without their values. Write PREFIX,... "
            "or, in the file, a list. Use the same prefixes on all nodes.",
            parse=parse_keys,
            default="none",
        ),
    ] = ()
    stale_ms_max: Annotated[
        int,
        About(
            "With access control on, reject clients after this long without contact with a majority of the system "
            "group's voters, because permissions may have been revoked.",
            low=3000,
            high=YEAR_MS,
        ),
    ] = 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Etcd:
    """Settings of etcd's v3 API. They apply only if `listen_etcd` or `listen_etcd_http` is set."""

    request_bytes_max: Annotated[
        int,
        About(
            "Maximum size of a request to etcd's API. Raising it also raises limits.value_bytes_max (up to 3.9 MiB), "
            "limits.range_response_bytes_max and limits.request_bytes_max (up to 8 MiB), unless they are set.",
            low=KiB,
            high=64 * MiB,
        ),
    ] = 1536 * KiB
    response_bytes_max: Annotated[
        int,
        About(
            "Maximum size of a response of etcd's API, including the events of one revision. A larger one fails, and "
            "is never truncated.",
            low=KiB,
            high=1024 * MiB,
        ),
    ] = 1024 * MiB
    progress_notify_ms: Annotated[
        int, About("Interval between the progress notifications of an idle etcd watch that asks for them.", low=100)
    ] = 600_000
    root_is_admin: Annotated[
        bool,
        About(
            "Give etcd's role root the permission admin on this node's etcd ports, and let any client of these ports "
            "turn access control on. Set it only if the cluster serves nothing but etcd's clients."
        ),
    ] = False
    reported_version: Annotated[
        str,
        About(
            "Version of etcd that this node reports to etcd's clients, as three numbers. Set it if a client rejects "
            "the default. It does not change which requests are served.",
            parse=parse_version,
        ),
    ] = ETCD_VERSION
