"""The messages of etcd.proto have the field numbers, names and types of an installed etcd client."""

from collections.abc import Iterator

import pytest
from aetcd.rpc import rpc_pb2
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from ostraka_server.wire import etcd_pb2

RENAMED = {
    "CompactionResponse": "HeaderResponse",
    "LeaseGrantResponse": "LeaseResponse",
    "LeaseRevokeRequest": "LeaseId",
    "LeaseRevokeResponse": "HeaderResponse",
    "LeaseKeepAliveRequest": "LeaseId",
    "LeaseKeepAliveResponse": "LeaseResponse",
    "LeaseLeasesRequest": "Empty",
    "StatusRequest": "Empty",
    "HashRequest": "Empty",
    "SnapshotRequest": "Empty",
    "DefragmentRequest": "Empty",
    "DefragmentResponse": "HeaderResponse",
    "MoveLeaderResponse": "HeaderResponse",
    **{f"Auth{name}Request": "Empty" for name in ("Status", "Enable", "Disable", "UserList", "RoleList")},
    **{f"Auth{name}Request": "AuthName" for name in ("UserGet", "UserDelete", "RoleAdd")},
    **{f"Auth{name}Request": "AuthRoleName" for name in ("RoleGet", "RoleDelete")},
    **{f"Auth{name}Response": "AuthRolesResponse" for name in ("UserGet", "RoleList")},
}
"""Ostraka uses one message for those of etcd that have the same fields."""

OMITTED = {"LeaseGrantResponse.error"}
"""The fields that Ostraka never sets."""

NEWER_THAN_THE_CLIENT = {
    "HashKVResponse.hash_revision",
    "SnapshotResponse.version",
    "StatusResponse.storageVersion",
    "StatusResponse.dbSizeQuota",
    "StatusResponse.downgradeInfo",
}
"""The fields that etcd 3.6 has added."""

THEIRS = rpc_pb2.DESCRIPTOR.message_types_by_name
OURS = etcd_pb2.DESCRIPTOR.message_types_by_name


def shape(field: FieldDescriptor) -> tuple[object, ...]:
    values = field.enum_type and {value.name: value.number for value in field.enum_type.values}
    return field.number, field.type, field.is_repeated, field.containing_oneof and field.containing_oneof.name, values


def disagreements(theirs: Descriptor, ours: Descriptor, visited: set[Descriptor]) -> Iterator[str]:
    """Yield the fields that differ between two messages, including those of the messages that they contain."""
    visited.add(theirs)
    for name in {*theirs.fields_by_name, *ours.fields_by_name}:
        their_field, our_field = theirs.fields_by_name.get(name), ours.fields_by_name.get(name)
        if not their_field or not our_field:
            if f"{theirs.name}.{name}" not in (OMITTED if their_field else NEWER_THAN_THE_CLIENT):
                yield f"{theirs.name}.{name} is missing from {'etcd.proto' if their_field else 'the client'}"
        elif shape(their_field) != shape(our_field):
            yield f"{theirs.name}.{name} is {shape(our_field)} instead of {shape(their_field)}"
        elif their_field.message_type and their_field.message_type not in visited:
            yield from disagreements(their_field.message_type, our_field.message_type, visited)


@pytest.mark.parametrize("name", sorted({*RENAMED, *(set(THEIRS) & set(OURS))}))
def test_the_fields_equal_those_of_the_client(name: str) -> None:
    assert list(disagreements(THEIRS[name], OURS[RENAMED.get(name, name)], set())) == []


def test_the_newer_fields_have_the_numbers_and_types_of_etcd_3_6() -> None:
    expected = {
        "HashKVResponse.hash_revision": (4, FieldDescriptor.TYPE_INT64),
        "SnapshotResponse.version": (4, FieldDescriptor.TYPE_STRING),
        "StatusResponse.storageVersion": (11, FieldDescriptor.TYPE_STRING),
        "StatusResponse.dbSizeQuota": (12, FieldDescriptor.TYPE_INT64),
        "StatusResponse.downgradeInfo": (13, FieldDescriptor.TYPE_MESSAGE),
        "DowngradeInfo.enabled": (1, FieldDescriptor.TYPE_BOOL),
        "DowngradeInfo.targetVersion": (2, FieldDescriptor.TYPE_STRING),
    }
    ours = {f"{name}.{each.name}": (each.number, each.type) for name in OURS for each in OURS[name].fields}
    assert expected.keys() >= NEWER_THAN_THE_CLIENT
    assert {name: ours[name] for name in expected} == expected


def test_every_message_of_the_data_services_is_compared() -> None:
    for service in ("KV", "Watch", "Lease"):
        for method in rpc_pb2.DESCRIPTOR.services_by_name[service].methods:
            assert {method.input_type.name, method.output_type.name} <= {*RENAMED, *OURS}
