"""Tests --fence of every command that writes keys against a real node in memory."""

from unittest.mock import AsyncMock

import pytest

from ostraka.aio import Lock
from ostraka.errors import OstrakaError
from ostraka_cli.app import run
from ostraka_cli.common import fences as passing
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure, Session, exit_code_of
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport

NAME = "jobs:nightly:1"
WRITES = [
    *("put k new", "put k new --ttl 60", "put k new --keep-ttl", "put k new --if-value 7"),
    *("del k", "del k --if-value 7", "del --prefix k", "del --prefix k --paged"),
    *("increment k", "expire k 60", "txn {folder}/txn", "load --overwrite {folder}/records"),
]


class Holding(Session):
    """A session whose cluster has the key `k`, and a holder of the lock NAME."""

    token = is_unchanged = None

    def run(self, work, **options):
        results = []

        @virtual_time
        async def connected(clock):
            async with client_of(NodeTransport(clock), clock) as client, client.lock(NAME, fence=False) as lock:
                await client.put("k", "7")
                before = await client.get("k")
                self.token = lock.token
                try:
                    results.append(await work(client))
                finally:
                    self.is_unchanged = await client.get("k") == before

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


@pytest.mark.scaled
@pytest.mark.parametrize("write", WRITES)
def test_a_write_is_applied_only_while_every_lock_is_held(write, token, tmp_path, capfd):
    (tmp_path / "txn").write_text("\nput k new\n")
    (tmp_path / "records").write_text('{"key":"k","value":"new"}')
    command, session = write.format(folder=tmp_path).split(), Holding()
    current = f"--fence={NAME}:{token}"
    assert run([*command, current], session) == 0
    assert not session.is_unchanged
    for fences in ([f"--fence={NAME}:{token + 1}"], [f"--fence=other:{token}", current]):
        assert run([*command, *fences], session) == 4
        assert session.is_unchanged
        assert "fenced" in capfd.readouterr().err


@pytest.mark.scaled
@pytest.mark.parametrize("write", WRITES)
def test_a_command_inherits_the_fence_of_its_job(write, token, tmp_path, monkeypatch):
    (tmp_path / "txn").write_text("\nput k new\n")
    (tmp_path / "records").write_text('{"key":"k","value":"new"}\n{"key":"l","value":"new"}')
    command, session = write.format(folder=tmp_path).split(), Holding()
    for name, expected_code in ((NAME.encode(), 0), (b"a lost\xff lock", 4)):
        monkeypatch.setenv(passing.VARIABLE, passing.passed_on(name, token)[passing.VARIABLE])
        assert (run(command, session), session.is_unchanged) == (expected_code, bool(expected_code))
    assert passing.inherited() == [(NAME.encode(), token), (b"a lost\xff lock", token)]
    for option in ("--no-fence", f"--fence={NAME}:{token}"):
        assert (run([*command, option], session), session.is_unchanged) == (0, False)


def test_a_job_cannot_wait_for_its_own_lock(token, monkeypatch, capfd):
    monkeypatch.setenv(passing.VARIABLE, passing.passed_on(NAME.encode(), token)[passing.VARIABLE])
    assert run(["lock", NAME, "true"], Holding()) == 2
    assert "not reentrant" in capfd.readouterr().err


def test_a_job_may_wait_for_another_lock_with_the_same_token_or_for_a_limited_time(token, monkeypatch, capfd):
    for name, options in ((NAME, ["--wait=1"]), ("other", [])):
        monkeypatch.setenv(passing.VARIABLE, f"{name}:{token}")
        with monkeypatch.context() as patches:
            patches.setattr(Lock, "acquire", AsyncMock(side_effect=Failure("the wait has begun", Exit.UNAVAILABLE)))
            run(["lock", *options, NAME, "true"], Holding())
        assert "the wait has begun" in capfd.readouterr().err


def test_a_fence_cannot_be_both_given_and_declined(ostraka, client):
    assert (ostraka("put", "k", "v", "--fence=door:1", "--no-fence").code, client.calls) == (2, [])


@pytest.mark.parametrize("write", ["put k new --if-absent", "del k --if-value other"])
def test_a_lost_lock_is_not_reported_as_a_false_condition(write, token):
    assert run([*write.split(), f"--fence={NAME}:{token}"], Holding()) == 8
    assert run([*write.split(), f"--fence={NAME}:{token + 1}"], Holding()) == 4


@pytest.mark.parametrize("fence", ["", ":", "door", "door:", ":7", "door:x", "door:-1", "door:0", f"door:{2**64}"])
def test_an_incomplete_fence_never_becomes_an_unfenced_write(ostraka, client, fence):
    outcome = ostraka("put", "k", "v", "--fence", fence)
    assert (outcome.code, client.calls) == (2, [])
    assert b"NAME:TOKEN" in outcome.err
