"""Nodes measure the offsets of their wall clocks from each other's reports."""

from itertools import product
from statistics import median_low
from types import SimpleNamespace

import pytest

from ostraka_server.routing.peers.clock_offsets import EXPIRY_S, ClockOffsets
from ostraka_server.wire.replica_pb2 import Report

EPOCH_MS, HOUR_MS = 1_800_000_000_000, 3_600_000


class Nodes:
    """Nodes whose wall clocks are ahead of the true time by `errors_ms`."""

    def __init__(self, **errors_ms):
        self.errors_ms, self.elapsed_s = errors_ms, 0.0
        clock = SimpleNamespace(now=lambda: self.elapsed_s)
        self.of = {name: ClockOffsets(name, clock, self._wall(name)) for name in errors_ms}

    def _wall(self, name):
        return SimpleNamespace(unix_ms=lambda: self.true_ms + self.errors_ms[name])

    @property
    def true_ms(self):
        return EPOCH_MS + round(1000 * self.elapsed_s)

    def exchange(self, delay_s=0.0):
        for _ in range(2):
            reports = {name: Report() for name in self.of}
            for name, report in reports.items():
                self.of[name].add_to(report)
            self.elapsed_s += delay_s
            for name, report in reports.items():
                for receiver in self.of.keys() - {name}:
                    self.of[receiver].receive(SimpleNamespace(name=name), report)
        return self

    def wrong(self):
        return [name for name, offsets in self.of.items() if offsets.disagreements()]


@pytest.mark.parametrize("error_ms", [1500, -1500, HOUR_MS, -HOUR_MS])
def test_only_the_node_with_the_wrong_clock_disagrees_with_the_majority(error_ms):
    nodes = Nodes(n1=0, n2=0, n3=error_ms).exchange()
    assert nodes.wrong() == ["n3"]
    assert nodes.of["n1"].offsets_ms() == {"n2": 0, "n3": error_ms}
    assert nodes.of["n3"].disagreements() == {"n1": -error_ms, "n2": -error_ms}


def test_both_of_two_nodes_report_that_their_clocks_differ():
    assert Nodes(n1=0, n2=HOUR_MS).exchange().wrong() == ["n1", "n2"]


def test_delayed_reports_are_not_mistaken_for_an_offset():
    nodes = Nodes(n1=0, n2=0, n3=0).exchange(delay_s=20)
    assert nodes.of["n1"].offsets_ms() == {"n2": 0, "n3": 0}


def test_an_offset_ends_when_the_clock_is_corrected_or_its_node_is_gone():
    nodes = Nodes(n1=0, n2=HOUR_MS).exchange()
    nodes.errors_ms["n2"] = 0
    assert nodes.exchange().wrong() == []
    nodes.errors_ms["n2"] = HOUR_MS
    nodes.exchange().elapsed_s += EXPIRY_S + 1
    assert nodes.wrong() == []


@pytest.mark.parametrize("jump_ms", [HOUR_MS, -HOUR_MS])
def test_the_agreed_time_ignores_a_jump_of_one_clock_immediately(jump_ms):
    nodes = Nodes(n1=0, n2=0, n3=0).exchange()
    nodes.elapsed_s += 5
    nodes.errors_ms["n1"] = jump_ms
    assert nodes.of["n1"].unix_ms() == nodes.true_ms
    assert {each.unix_ms() for each in nodes.exchange().of.values()} == {nodes.true_ms}


@pytest.mark.parametrize("count", [3, 4, 5])
def test_the_time_is_the_median_of_all_clocks_until_their_reports_expire(count):
    for errors_ms in product([-HOUR_MS, 0, HOUR_MS], repeat=count):
        nodes = Nodes(**dict(zip("abcde", errors_ms, strict=False)))
        own = nodes.of["a"]
        assert own.unix_ms() == nodes.true_ms + errors_ms[0]
        nodes.exchange().elapsed_s += EXPIRY_S
        assert own.unix_ms() == nodes.true_ms + median_low(errors_ms)
        nodes.elapsed_s += 1
        assert own.unix_ms() == nodes.true_ms + errors_ms[0]


@pytest.mark.parametrize("error_ms", [1500, 7000, -7000])
def test_a_clock_that_is_proven_to_be_wrong_by_seconds_is_replaced_by_the_median(error_ms):
    nodes = Nodes(n1=0, n2=0, n3=error_ms).exchange()
    assert [offsets.unix_ms() for offsets in nodes.of.values()] == [nodes.true_ms] * 3


def test_delayed_reports_do_not_move_the_time():
    nodes = Nodes(n1=0, n2=0, n3=0).exchange(delay_s=5)
    assert nodes.of["n1"].unix_ms() == nodes.true_ms


def test_a_report_without_a_time_measures_nothing():
    offsets = Nodes(n1=0).of["n1"]
    offsets.receive(SimpleNamespace(name="n2"), Report())
    assert offsets.offsets_ms() == {}


@pytest.mark.parametrize("error_ms", [-HOUR_MS, -3000, 0, 3000, HOUR_MS])
def test_all_nodes_agree_on_the_time_despite_one_wrong_clock(error_ms):
    nodes = Nodes(a=error_ms, b=0, c=0)
    assert nodes.of["a"].agreed_unix_ms(3) == 0
    nodes.exchange()
    assert {each.agreed_unix_ms(3) for each in nodes.of.values()} == {nodes.true_ms}


def test_two_of_three_clocks_confirm_the_time_only_if_they_agree():
    for error_ms in (0, HOUR_MS):
        nodes = Nodes(a=error_ms, b=0)
        nodes.exchange()
        assert nodes.of["a"].agreed_unix_ms(3) == (0 if error_ms else nodes.true_ms)


def test_late_reports_do_not_set_the_agreed_time_back():
    nodes = Nodes(a=0, b=0, c=0)
    nodes.exchange(delay_s=0.5)
    assert nodes.of["a"].agreed_unix_ms(3) == nodes.true_ms
    nodes.exchange(delay_s=5)
    assert nodes.of["a"].agreed_unix_ms(3) == 0
