"""The interface through which the feeds use the gateway."""

from random import Random
from typing import Protocol

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.replica.calls.call import Call, Caller
from ostraka_server.routing.gateway.routing import Layout
from ostraka_server.routing.gateway.shard_client import OnReply


class ChangeSource(Protocol):
    """Admits subscriptions, and routes the requests of feeds. `Gateway` implements and documents these members."""

    random: Random | None
    stream_intake: IterationBudget

    @property
    def layout(self) -> Layout: ...
    @property
    def default_timeout_ms(self) -> int: ...
    def hold(self, command: Command, on_reply: OnReply, caller: Caller) -> Call | None: ...
    def begin_changes(self, command: Command, on_reply: OnReply) -> Call: ...
    def count_watch_events(self, shard: int, events: int) -> None: ...
