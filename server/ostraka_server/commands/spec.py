"""The description of one kind of command. `table.py` has the entries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from typing import Generic, TypeVar

from google.protobuf.message import Message

from ostraka_server.commands.bounds import Bounds
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.spans import KEYS, Span, bounds_of
from ostraka_server.commands.validation import INTERNAL, Limits
from ostraka_server.levels import Level

R = TypeVar("R", bound=Message)


class Routing(Enum):
    """The rule that selects the shard of a request."""

    KEYS = auto()
    """A request is routed by its key range.

    One without a range concerns every shard, except a transaction, which any shard can run.
    """

    PLACEMENT_KEY = auto()
    """A request is routed by a key that only selects the shard.

    The key may be omitted while there is only one shard.
    """

    SHARD_NUMBER = auto()
    """A request is routed by its `shard` field, where 0 means the only shard."""


class CrossShard(Enum):
    """The policy for a request that concerns several shards."""

    REJECT = auto()
    """A request that spans shards is invalid."""

    MERGE = auto()
    """Each shard reads its part, and the responses are merged."""

    BROADCAST = auto()
    """Every shard executes the same request."""

    TRANSACTION = auto()
    """A request that spans shards runs as a cross-shard transaction."""

    REPLAN = auto()
    """The request was meant for a shard that has since been split. It fails with WRONG_SHARD, and is planned again."""


def always(request: object) -> bool:
    return True


def never(request: object) -> bool:
    return False


@dataclass(frozen=True, slots=True, eq=False)
class CommandSpec(Generic[R]):
    """Everything that a node needs to know about a kind of command, except how to execute it.

    Entries are compared by identity, as in `call.spec is STAGE`. The functions take the request inside the command.
    """

    name: str
    """The name of the field in the `request` oneof of `Command`."""
    request_type: type[R]
    _: KW_ONLY

    spans: Callable[[R], Iterable[Span]] = lambda request: ()
    """Yields everything that the request reads or writes. The cost is proportional to the size of the request."""
    custom_bounds: Callable[[R], Bounds | None] | None = None
    """Computes `bounds` (a request's key range) directly, for speed or because the request declares its range."""
    custom_written_keys: Callable[[R], Sequence[bytes]] | None = None
    """Computes `written_keys` directly instead of from the ranges that the request accesses, for speed."""
    deletes_ranges: Callable[[R], bool] = never
    """Whether the request may delete an unbounded number of keys, and therefore needs a log entry of its own."""

    check: Callable[[R], Rejected | None] = lambda request: None
    """Checks that the request is well-formed. This also runs when it is applied, so all releases must agree on it."""
    check_limits: Callable[[R, Limits], Rejected | None] = lambda request, limits: None
    """Checks the configured limits, and any other rule that only the gateway enforces."""
    limits_first: bool = False
    """Whether `check_limits` runs before `check`, because the limits bound the cost of `check`."""
    level: Level = Level.FIRST
    """The lowest feature level at which a shard accepts the command."""
    feature: str = ""
    """Names the command in the caller's terms, as the subject of the error for a shard below `level`."""
    internal: bool = False
    """Whether only nodes may send the command. These are the steps of two-phase commit."""

    routing: Routing = Routing.KEYS
    cross_shard: CrossShard = CrossShard.REJECT
    read_only: Callable[[R], bool] = never
    """Whether the request changes nothing. It then bypasses the log and is safe to repeat."""
    any_replica: bool = False
    """Whether a follower may serve the request after it has applied up to a read index."""
    has_read_options: bool = False
    """Whether the request has `strength`, `revision` and the other fields that choose the state to read."""
    long_poll: Callable[[R], bool] = never
    """Whether the request waits for an event. It does not count as load while it waits."""

    batchable: Callable[[R], bool] = never
    """Whether the request may be a member of a `batch` command."""
    size: Callable[[R], int] | None = None
    """Counts the operations in a command that carries several."""
    counted_as: str = ""
    """The command under whose name the metrics count these operations, if it is not this one."""

    @property
    def label(self) -> str:
        """The `operation` label in the metrics."""
        return self.counted_as or self.name

    def validate(self, request: R, limits: Limits) -> Rejected | None:
        """Check a client's request at the gateway, before it uses any resources. Return an error or None."""
        if self.internal:
            return INTERNAL
        if self.limits_first:
            return self.check_limits(request, limits) or self.check(request)
        return self.check(request) or self.check_limits(request, limits)

    def bounds(self, request: R) -> Bounds | None:
        """Return the key range by which the request is routed, or None if it names no key and no lock."""
        return bounds_of(self.spans(request)) if self.custom_bounds is None else self.custom_bounds(request)

    def written_keys(self, request: R) -> Sequence[bytes]:
        """Return the individual keys that the request may put or delete, not counting ranges."""
        if self.custom_written_keys is not None:
            return self.custom_written_keys(request)
        return [span.start for span in self.spans(request) if span.writes and span.namespace is KEYS and span.is_single]
