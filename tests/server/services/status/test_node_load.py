"""A node's load report."""

import pytest

from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import NO_LEADER
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.load_pb2 import LoadReport
from ostraka_server.base.config import Limits
from ostraka_server.services.status.node_load import MEASURE_INTERVAL_S
from tests.server.services.status.measured_node import Node


def test_utilization_is_that_of_the_busiest_resource() -> None:
    node = Node()
    report = node.after(10, cpu=0.4, requests=1000, errors=50)
    assert report.application_utilization == report.cpu_utilization == pytest.approx(0.4, rel=0.01)
    assert report.rps_fractional == pytest.approx(1050, rel=0.01)
    assert report.eps == pytest.approx(50, rel=0.01)
    node.gateway._admission.admit(1, 0, Limits().calls_in_flight_max // 2)
    report = node.after(MEASURE_INTERVAL_S, cpu=0.4)
    assert report.application_utilization == report.utilization["queue"] == 0.5
    assert set(report.utilization) == {"cpu", "queue", "lag", "sync"}


def test_load_is_measured_at_most_once_per_interval() -> None:
    node = Node()
    node.after(1, cpu=0.4)
    number = node.load.number
    node.cpu += 100
    node.clock.advance(0.9 * MEASURE_INTERVAL_S)
    assert LoadReport.FromString(node.load.report()).cpu_utilization < 1 and node.load.number == number
    node.clock.advance(0.2 * MEASURE_INTERVAL_S)
    assert LoadReport.FromString(node.load.report()).cpu_utilization > 1 and node.load.number == number + 1


def test_startup_cpu_time_is_not_load() -> None:
    node = Node(cpu=3.0)
    assert node.after(MEASURE_INTERVAL_S).cpu_utilization == 0


def test_past_load_decays_even_without_requests_for_the_report() -> None:
    node = Node()
    node.after(10, cpu=0.9)
    node.clock.advance(60)
    assert LoadReport.FromString(node.load.report()).cpu_utilization < 0.01


def test_long_polls_count_neither_as_requests_nor_as_errors() -> None:
    node = Node()
    for operation in ("changes", "wait"):
        node.gateway.tally.count(operation, Reply(), 1000)
        node.gateway.tally.count(operation, Reply(error=to_wire(Status.UNAVAILABLE, "", reason=NO_LEADER)), 1000)
    report = node.after(MEASURE_INTERVAL_S)
    assert (report.rps_fractional, report.eps) == (0, 0)
