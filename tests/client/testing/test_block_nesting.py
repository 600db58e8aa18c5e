"""Which block of the test kit a new client or subscription belongs to. No client connects to its endpoints."""

import importlib
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from ostraka import aio
from ostraka.testing import _redirection, real_clients
from ostraka.testing._objects import undoing_changes
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards

OWN = "own.invalid:1"
OUTER = "outer.invalid:1"
INNER = "inner.invalid:1"


@pytest.fixture
def open_block(monkeypatch):
    """Return a function that opens a redirection, or a block of `real_clients` for None. Other tests are unaffected."""
    monkeypatch.setattr(_redirection, "_blocks", [])
    monkeypatch.setattr(_redirection.registry, "clients", type(_redirection.registry.clients)())
    monkeypatch.setattr(_redirection, "_worker_settings", dict)
    return lambda address: real_clients() if address is None else _redirection.redirected([address], (), set)


@pytest.mark.parametrize(
    ("blocks", "expected"),
    [([OUTER], OUTER), ([OUTER, INNER], INNER), ([OUTER, None], OWN), ([OUTER, None, INNER], INNER)],
)
@virtual_time
async def test_the_innermost_block_decides_where_a_new_client_connects(clock, open_block, blocks, expected):
    with ExitStack() as stack:
        for block in blocks:
            stack.enter_context(open_block(block))
        client = aio.Client(OWN)
        assert expected in repr(client)

    assert OWN in repr(client)
    assert OWN in repr(aio.Client(OWN))


@pytest.mark.parametrize("inner", [INNER, None])
@virtual_time
async def test_a_client_that_outlives_its_block_uses_the_enclosing_one(clock, open_block, inner):
    with open_block(OUTER):
        with open_block(inner):
            client = aio.Client(OWN)
        assert OUTER in repr(client)


@virtual_time
async def test_only_a_subscription_that_an_import_has_started_outlives_the_test(clock, tmp_path, monkeypatch):
    (tmp_path / "subscribing.py").write_text("import subscribers\nsubscription = subscribers.subscribe('module')\n")
    monkeypatch.syspath_prepend(tmp_path)
    called = []

    async with over_shards(clock) as client:

        def subscribe(name):
            return client.on_change("flag")(lambda event: called.append(name))

        monkeypatch.setitem(sys.modules, "subscribers", SimpleNamespace(subscribe=subscribe))
        with undoing_changes(endpoints=()):
            _subscriptions = subscribe("test"), importlib.import_module("subscribing")
            del sys.modules["subscribing"]
            await clock.sleep(1)

        await client.put("flag", "on")
        await clock.sleep(1)
    assert called == ["module"]
