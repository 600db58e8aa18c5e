"""`ostraka etcd enable` and `ostraka etcd status`."""

import json

import pytest

from ostraka.v1.cluster_pb2 import EtcdStatusResponse
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture(autouse=True)
def etcd(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> None:
    state = EtcdStatusResponse()

    async def enable_etcd(prefix: bytes) -> EtcdStatusResponse:
        state.MergeFrom(EtcdStatusResponse(enabled=True, prefix=prefix, shard=2, leader_node="n1"))
        return state

    async def etcd_status() -> EtcdStatusResponse:
        return state

    monkeypatch.setattr(client, "enable_etcd", enable_etcd, raising=False)
    monkeypatch.setattr(client, "etcd_status", etcd_status, raising=False)


def test_the_status_shows_what_was_enabled(ostraka: Runner) -> None:
    assert "not enabled: run `ostraka etcd enable`" in ostraka("etcd", "status").out.decode()
    assert ostraka("etcd", "enable").out.decode() == "etcd's API is enabled on the prefix etcd/ (shard 2, led by n1)\n"
    status = json.loads(ostraka("etcd", "status", "--json").out.decode())
    assert (status["enabled"], status["prefix"], status["shard"]) == (True, "etcd/", 2)


def test_the_empty_prefix_covers_all_keys(ostraka: Runner) -> None:
    assert "enabled on all keys" in ostraka("etcd", "enable", "--prefix", "").out.decode()
