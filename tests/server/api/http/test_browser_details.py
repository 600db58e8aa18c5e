"""The pages show who really holds a lock, list every lock, and suggest commands that keep a key's TTL."""

import pytest

from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.http.browser.locks import lock_document, locks_document
from ostraka_server.api.http.browser.reader import GatewayReader
from ostraka_server.api.http.browser.versions import key_document
from ostraka_server.api.http.pages import html_page
from ostraka_server.replica.calls.call import NODE
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import put

LINE = b"_recipes/rwlock/table/line/"


def acquire(name, owner):
    return Command(acquire={"name": name, "owner": owner, "ttl_ms": 60_000})


def reader_of(node):
    return GatewayReader(node.gateway, NODE, node.clock)


@virtual_time
async def test_one_page_lists_locks_whose_names_begin_alike(clock):
    node = SteppedNode(clock)
    names = ["job", "job/1", "job/1/a", "other"]
    for owner, name in enumerate(names, 1):
        await node.call(acquire(name.encode(), owner))

    page = await locks_document(reader_of(node), b"", b"")
    assert ([lock["text"] for lock in page["locks"]], page["next"]) == (names, None)


@virtual_time
async def test_a_free_lock_has_no_holder(clock):
    assert (await lock_document(reader_of(SteppedNode(clock)), b"free"))["holders"] == []


@pytest.mark.parametrize(
    ("line", "holding", "waiting"),
    [
        ("read read write read", 2, 2),
        ("write read read", 1, 2),
        ("write:released read read", 2, 0),
        ("read write:unlocked", 1, 0),
    ],
)
@virtual_time
async def test_a_read_write_lock_is_held_by_its_first_writer_or_its_leading_readers(clock, line, holding, waiting):
    node = SteppedNode(clock)
    for owner, contender in enumerate(line.split(), 1):
        role, _, state = contender.partition(":")
        name = b"%b%b-%d" % (LINE, role.encode(), owner)
        await node.call(put(name))
        if state != "unlocked":
            await node.call(acquire(name, owner))
        if state == "released":
            await node.call(Command(release={"name": name, "owner": owner}))

    found = await lock_document(reader_of(node), LINE)
    assert (found["holding"], found["waiting"]) == (holding, waiting)


@pytest.mark.parametrize("expiry", [{}, {"expiry": "SET", "ttl_ms": 60_000}], ids=["permanent", "with a TTL"])
@virtual_time
async def test_the_command_that_replaces_a_value_keeps_its_ttl(clock, expiry):
    node = SteppedNode(clock)
    await node.call(Command(update={"key": b"k", "value": b"", **expiry}))
    commands = (await key_document(reader_of(node), "n1:7401", b"k", b"/", 0))["commands"]
    assert ("--keep-ttl" in commands["Replace the value"]) == bool(expiry)


@pytest.mark.parametrize("is_on", [True, False])
def test_the_status_page_links_to_the_data_browser_if_that_is_on(is_on):
    page = html_page("status.html", has_data_browser=is_on)()
    assert (b'id="data-links" hidden' not in page.body) == is_on
