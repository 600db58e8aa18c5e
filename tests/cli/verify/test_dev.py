"""`ostraka verify --dev` with real processes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from random import Random

import pytest

from ostraka.testing import Cluster
from ostraka_cli.verify import faults
from ostraka_cli.verify.checks import check_saved
from ostraka_cli.verify.history import dump
from ostraka_cli.verify.verifier import Options, Verifier

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def test_every_guarantee_holds_through_each_kind_of_fault(monkeypatch):
    monkeypatch.setattr(faults, "CALM_S", 0.2)
    monkeypatch.setattr(faults, "FAULT_S", 0.5)
    monkeypatch.setattr("ostraka_cli.verify.checks.EVIDENCE_MIN", 1)

    async def verify(cluster):
        def stop_when_done():
            succeeded = verifier.timeline.succeeded
            if injector.injected["full restart"] and min(succeeded["locks"], succeeded["transactions"]) > 10:
                verifier.stop()

        async with cluster.aio_client(timeout=30) as client:
            verifier = Verifier(client, Options(b"v/", 500, 100), Random(1), lambda *_: None)
            injector = faults.Faults(cluster, client, verifier)
            await asyncio.gather(verifier.run(stop_when_done), injector.run())
            assert (verifier.findings.violations, verifier.findings.doubts()) == ({}, [])
            assert verifier.findings.checked["order"] > 0
            assert len(injector.injected) == 4
            assert len((await client.nodes()).nodes) == 4  # The erased node is listed as removed.

    with Cluster(split_at=["v/m"]) as cluster:
        asyncio.run(verify(cluster))


def test_a_cluster_that_loses_all_data_with_the_leases_violates_durability():
    async def verify(cluster):
        def wipe_once():
            if verifier.timeline.succeeded["durability"] > 50 and not wiped:
                cluster.nodes[0].wipe()
                cluster.nodes[0].restart()
                wiped.append(asyncio.create_task(form_again()))

        async def form_again():
            async with cluster.aio_client(timeout=60) as operator:
                await operator.init_cluster()

        wiped, saved = [], []
        async with cluster.aio_client(timeout=30, follow_new_cluster=True) as client:
            verifier = Verifier(client, Options(b"v/", 500, 200), Random(1), lambda part, _: saved.extend(dump(part)))
            await verifier.run(wipe_once)
            await wiped[0]
        assert verifier.findings.result("durability") == "violated"
        assert ["lower revision" in why for name, why in verifier.findings.doubts() if not name] == [True]
        assert "durability" in check_saved(saved).violations

    with Cluster(nodes=1) as cluster:
        asyncio.run(verify(cluster))


def test_sigterm_ends_the_run_with_its_results_and_leaves_nothing_behind(tmp_path):
    command = [sys.executable, "-m", "ostraka", "verify", "--dev", "--duration", "1h", "--timeout", "30", "--json"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"TMPDIR": str(tmp_path)}, **pipes) as process:
        try:
            next(line for line in process.stderr if b"operation" in line)
        finally:
            process.terminate()
        out, _ = process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert any("interrupted" in note for note in json.loads(out)["notes"])
    assert not list(tmp_path.iterdir())
