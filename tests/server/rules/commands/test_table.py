"""Every command of the API has an entry in the table and a handler."""

import pytest
from google.protobuf.descriptor import FieldDescriptor

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.base.levels import MINIMUM
from ostraka_server.replica.calls.lease_responses import LEADER_READERS
from ostraka_server.replica.calls.responses import READERS
from ostraka_server.routing.coordination.merges import MERGES
from ostraka_server.rules.commands.spec import CrossShard, Routing, always, never
from ostraka_server.rules.commands.table import CHANGES, MISSING, RESERVATION_REQUESTS, SNAPSHOT, SPECS, request_in
from tests.server.rules.machine.bases import empty

FIELDS = list(Command.DESCRIPTOR.oneofs_by_name["request"].fields)


def test_the_table_has_exactly_the_commands_of_the_api() -> None:
    assert {name: spec.request_type.DESCRIPTOR for name, spec in SPECS.items()} == {
        field.name: field.message_type for field in FIELDS
    }


@pytest.mark.parametrize("field", FIELDS, ids=lambda field: field.name)
def test_a_command_has_a_handler_for_reading_or_writing_as_it_needs(field: FieldDescriptor) -> None:
    spec = SPECS[field.name]
    is_logged = spec.read_only is not always and spec.cross_shard is not CrossShard.COORDINATE
    assert (spec in empty().handlers) is is_logged, "see Machine._create_handlers"
    is_served_by_shard = spec is CHANGES or spec in RESERVATION_REQUESTS  # See shard/watches/ and shard/reservations/.
    has_reader = spec in READERS or spec in LEADER_READERS or is_served_by_shard or spec is SNAPSHOT  # It is merged.
    assert has_reader is (spec.read_only is not never), "see calls/responses.py"


def test_a_command_that_is_scattered_over_shards_has_a_merge_function() -> None:
    scattered = {spec for spec in SPECS.values() if spec.cross_shard in (CrossShard.MERGE, CrossShard.BROADCAST)}
    assert set(MERGES) == scattered, "see coordination/merges.py"


def test_the_entries_are_consistent() -> None:
    for spec in SPECS.values():
        fields = spec.request_type.DESCRIPTOR.fields_by_name
        assert bool(spec.feature) is (spec.level > MINIMUM), spec.name
        assert spec.has_read_options is ("strength" in fields), spec.name
        assert (spec.routing is Routing.SHARD_NUMBER) is ("shard" in fields), spec.name
        assert spec.read_only is always or not spec.any_replica, spec.name
        assert spec.label in SPECS, spec.name


def test_a_command_without_a_known_request_has_no_handler() -> None:
    spec, _ = request_in(Command.FromString(b"\xfa\x07\x00"))  # An empty message in field 127.
    assert spec is MISSING
    assert spec not in empty().handlers
