"""The table of administrative RPCs agrees with their `.proto` declarations."""

from google.protobuf import descriptor_pool

from ostraka_server.api.admin.methods import METHODS


def test_every_rpc_of_an_administrative_service_has_a_row() -> None:
    public = [method for method in METHODS.values() if method.audience is not None]
    services = {descriptor_pool.Default().FindServiceByName(method.service) for method in public}
    declared = {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
    assert {method.path for method in public} == declared


def test_every_request_that_may_be_forwarded_has_the_field_that_prevents_a_second_hop() -> None:
    local = METHODS["/ostraka.v1.Cluster/Status"].at
    routed = [method for method in METHODS.values() if method.at is not local]
    assert routed
    assert [each.path for each in routed if "forwarded" not in each.request_type.DESCRIPTOR.fields_by_name] == []
