"""The decoders of a recovery: the plan in a node directory, and the logs that the survivors send."""

from dataclasses import replace

from ostraka._transport import TransportError
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.recovery_pb2 import LogPage, RecoveryPlan
from ostraka_server.routing.gateway.routing import LAYOUT_KEY, SYSTEM_GROUP
from ostraka_server.rules.epochs import encode_seal, next_configuration
from ostraka_server.rules.membership.directory import Directory, NodeRecord
from ostraka_server.services.recovery.entries import ForcedEntries
from ostraka_server.services.recovery.plan import finished_directory, recorded_plan
from ostraka_server.services.recovery.remote import decode_page
from ostraka_server.wire.entry_pb2 import Entry
from tests.fuzz.decoder import Decoder

PLAN = RecoveryPlan(
    id="0123456789", lost=["n2"], survivors=["n1"], epoch=1001, revision=1 << 32, groups=[{"shard": 1, "node": "n1"}]
)


def decoders() -> list[Decoder]:
    layout = Command(txn={"then": [{"put": {"key": LAYOUT_KEY}}]}).SerializeToString()
    entries = [Entry(format=10, commands=[layout]).SerializeToString(), encode_seal(1, {1: "n1"})]
    page = LogPage(through_slot=2, entries=[{"slot": 1, "payload": entries[0]}])
    adopting = "recovery.entries:_parsed", "recovery.entries:_publishes_layout"
    return [
        Decoder(
            "recovery plan", ("recovery.plan:recorded_plan",), _plan, [PLAN.SerializeToString()], shape=RecoveryPlan
        ),
        Decoder(
            "page of a log",
            ("recovery.remote:decode_page",),
            _page,
            [page.SerializeToString()],
            (TransportError,),
            LogPage,
        ),
        Decoder("adopted entry", adopting, _adopted, entries, shape=Entry),
    ]


def _plan(data: bytes) -> None:
    directory = replace(Directory.of_founders([NodeRecord(1, 2, "n1")]), recovery=data)
    assert recorded_plan(finished_directory(directory)).id == recorded_plan(directory).id


def _page(data: bytes) -> None:
    assert decode_page(data, 1).through_slot >= 1


def _adopted(data: bytes) -> None:
    """Check that an entry adopted from a survivor never ends the epoch or splits the shard."""
    page = LogPage(entries=[{"slot": 1, "payload": data}])
    (payload,) = ForcedEntries(PLAN, SYSTEM_GROUP, {1: "n1"}, 0).adopted([page], 1, 1, is_own_log=True)
    assert next_configuration(1, 1, payload) is None and not Entry.FromString(payload).HasField("split")
