"""The test bed of `bench.sites` really delays and limits the traffic between real nodes."""

import argparse
import os
import subprocess
import sys

import pytest

from bench.clusters import ROOT, python_path
from bench.comparison import OSTRAKA
from bench.sites import clusters, deployment_client, deployments, value_clients, values
from bench.sites.network import Link
from ostraka_server.base.levels import HIGHEST
from tests.upgrade import releases


@pytest.mark.long
@pytest.mark.parametrize("client", [deployment_client, value_clients])
def test_a_client_starts_with_the_sdk_of_the_last_release(client) -> None:
    sdk = python_path(releases.wheel(HIGHEST - 1))
    command = [sys.executable, "-c", f"import {client.__name__}, ostraka; print(ostraka.__file__)"]
    assert subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": sdk}, text=True).startswith(sdk)


@pytest.mark.e2e
def test_puts_are_delayed_limited_and_counted() -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can emulate sites: run it as root")
    parser = argparse.ArgumentParser()
    clusters.add_options(parser)
    link = Link(round_trip_ms=40, mbit_per_s=8)
    namespace = os.readlink("/proc/thread-self/ns/net")

    with clusters.running(link, parser.parse_args(["--no-etcd"])) as sides:
        figures = values.measure_puts(values.Puts(link, callers=4, value_bytes=50_000), 1.0, sides[OSTRAKA])
        latencies = deployments.measure(128, 0.3, sides[OSTRAKA])
        replacement = values.measure_copy(values.Copy(link, total_bytes=200_000), sides[OSTRAKA])

    # A slow machine only widens the distance to these limits.
    assert 0.001 < figures[values.THROUGHPUT] < link.mbit_per_s / 8
    assert figures[value_clients.SMALL_PUT] > link.round_trip_ms / 1000
    assert figures[values.SENT] > 0.5, "at least one of the two followers has received every value"
    assert latencies[deployment_client.PUT_LATENCY] > 0.9 * link.round_trip_ms, "the histogram rounds a latency"
    assert latencies[deployment_client.NEAREST_GET] > link.round_trip_ms, "the leader contacts a follower"
    assert latencies[deployment_client.ROTATING_GET] > 1.5 * link.round_trip_ms, "two of three nodes are distant"
    assert replacement[values.ELECTIONS] >= 0, "a change of the voters does not lower the count"
    assert os.readlink("/proc/thread-self/ns/net") == namespace
