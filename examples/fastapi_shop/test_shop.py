"""The tests of the FastAPI shop. Run them with `pytest`."""

import asyncio
from datetime import timedelta

import pytest
import shop
from fastapi.testclient import TestClient

from ostraka.testing import run_jobs
from ostraka.txn import exists

TEA = {"item": "tea", "quantity": 2}


@pytest.fixture(scope="module")
def web(ostraka_session_client):
    ostraka_session_client.put("config/quantity-max", "5")
    with TestClient(shop.app) as web:
        yield web


def test_a_repeated_order_is_shipped_once(web, ostraka_client):
    assert [web.put("/orders/17", json=TEA).status_code for _ in range(2)] == [200, 200]
    assert asyncio.run(run_jobs(shop.shipments, shop.ship)) == 1
    assert ostraka_client.get("shipped/tea").text == "2"


def test_an_order_that_does_not_commit_is_not_confirmed(web, ostraka_client, monkeypatch):
    monkeypatch.setattr(shop.shipments, "enqueue", lambda tx, order: tx.require(exists("no such key")))
    assert web.put("/orders/19", json=TEA).status_code == 409
    assert ostraka_client.get("orders/19") is None


def test_the_configuration_limits_the_quantity(web):
    assert web.put("/orders/18", json=TEA | {"quantity": 6}).status_code == 422


def test_only_one_process_writes_the_report(web, ostraka_client):
    with ostraka_client.lock("report"):
        assert web.post("/report").status_code == 409


def test_the_report_expires_after_a_day(web, ostraka_cluster, ostraka_client):
    assert web.post("/report").json() == {"total": 0}
    ostraka_cluster.advance_time(timedelta(days=1))
    assert ostraka_client.get("report") is None
