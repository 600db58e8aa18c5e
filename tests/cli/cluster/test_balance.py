"""The output of `ostraka balance` for an in-memory cluster."""

import json
from random import Random

import pytest

from ostraka.aio import Client
from ostraka_cli.app import run
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Session
from tests.rigs.clocks import virtual_runner
from tests.rigs.transport.cluster import FakeCluster


@pytest.fixture
def balance(monkeypatch):
    """`balance(cluster, *options)` runs the command in virtual time, with a seeded balancer."""
    runner, clock = virtual_runner()
    monkeypatch.setattr("asyncio.run", runner.run)
    monkeypatch.setattr("ostraka_cli.cluster.balance.BootClock", lambda: clock)

    def run_command(cluster, *options):
        def connect(endpoints, timeout, **chosen):
            return Client(endpoints, timeout=timeout, _transport=cluster, _clock=clock, _random=Random(1), **chosen)

        return run(["balance", "--endpoints=a1:1", "--seconds=0.2", "--rate=1000", *options], Session(connect=connect))

    with runner:
        yield run_command


def test_the_table_shows_each_endpoints_share_of_the_reads(balance, capsys):
    cluster = FakeCluster()
    cluster.nodes[2].up = False
    assert balance(cluster, "--balancer=round_robin") == Exit.OK
    head, *rows = capsys.readouterr().out.splitlines()
    assert head.split() == ["ENDPOINT", "NODE", "STATE", "READS/S", "SHARE", "LATENCY", "LOAD", "EJECTED", "WHY"]
    shares = {row.split()[0]: (row.split()[2], int(row.split()[4].rstrip("%"))) for row in rows}
    assert [state for state, _ in shares.values()] == ["serving", "serving", "ejected"]
    assert shares["a1:1"][1] > 40 < shares["a2:1"][1] and shares["a3:1"][1] < 10
    assert "connection refused" in rows[2]


def test_json_lists_every_endpoint(balance, capsys):
    assert balance(FakeCluster(), "--json") == Exit.OK
    endpoints = json.loads(capsys.readouterr().out)["endpoints"]
    assert [each["node"] for each in endpoints] == ["n1", "n2", "n3"] and all(each["picks"] for each in endpoints)


def test_an_unreachable_cluster_is_reported(balance, capsys):
    cluster = FakeCluster()
    for node in cluster.nodes:
        node.up = False
    assert balance(cluster, "--timeout=0.3") == Exit.UNAVAILABLE
    assert "a1:1" in capsys.readouterr().err
