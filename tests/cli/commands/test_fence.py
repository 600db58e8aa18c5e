"""Tests --fence of `put`, `del` and `txn` against a real node in memory."""

import pytest

from ostraka.cli.app import run
from ostraka.cli.session import Failure, Session, exit_code_of
from ostraka.errors import OstrakaError
from tests.client.fake_cluster import client_of
from tests.client.lone_cluster import LoneCluster
from tests.client.virtual_time import virtual_time

NAME = "jobs:nightly:1"
WRITES = ["put k new", "put k new --ttl 60", "del k", "del --prefix k", "del --prefix k --paged", "txn {file}"]


class Holding(Session):
    """A session whose cluster has the key `k`, and a holder of the lock NAME."""

    token = value = None

    def run(self, work, **options):
        results = []

        @virtual_time
        async def connected(clock):
            async with client_of(LoneCluster(clock), clock) as client, client.lock(NAME) as lock:
                await client.put("k", "old")
                self.token = lock.token
                try:
                    results.append(await work(client))
                finally:
                    self.value = getattr(await client.get("k"), "value", None)

        try:
            connected()
        except OstrakaError as error:
            raise Failure(str(error), exit_code_of(error)) from error
        return results[0]


@pytest.fixture(scope="module")
def token():
    session = Holding()
    assert run(["get", "k"], session) == 0
    return session.token


@pytest.mark.parametrize("write", WRITES)
def test_a_write_is_applied_only_while_every_lock_is_held(write, token, tmp_path, capfd):
    (tmp_path / "txn").write_text("\nput k new\n")
    command, session = write.format(file=tmp_path / "txn").split(), Holding()
    current = f"--fence={NAME}:{token}"
    assert run([*command, current], session) == 0
    assert session.value != b"old"
    for fences in ([f"--fence={NAME}:{token + 1}"], [f"--fence=other:{token}", current]):
        assert run([*command, *fences], session) == 4
        assert session.value == b"old"
        assert "fenced" in capfd.readouterr().err


@pytest.mark.parametrize("fence", ["", ":", "door", "door:", ":7", "door:x", "door:-1", "door:0", f"door:{2**64}"])
def test_an_incomplete_fence_never_becomes_an_unfenced_write(ostraka, client, fence):
    outcome = ostraka("put", "k", "v", "--fence", fence)
    assert (outcome.code, client.calls) == (2, [])
    assert b"NAME:TOKEN" in outcome.err
