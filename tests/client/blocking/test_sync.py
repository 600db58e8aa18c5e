"""The public behavior of the synchronous client. Retries are tested with the asyncio client."""

import gc
import inspect
import weakref
from annotationlib import Format
from collections.abc import Iterator

import pytest

from ostraka import Client, aio, errors
from ostraka._protocol.values import KeyValue, PutResult
from ostraka.errors import Status
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Call
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import failing, silent

PUBLIC = [name for name in dir(aio.Client) if not name.startswith("_")]
ASYNC = {"__aenter__": "__enter__", "__aexit__": "__exit__"}


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def client(cluster: FakeCluster) -> Iterator[Client]:
    with Client("a1:1", _transport=cluster) as client:
        yield client


def calls(cluster: FakeCluster) -> int:
    return sum(len(node.calls) for node in cluster.nodes)


def test_both_clients_have_the_same_methods() -> None:
    ours = {name for name in dir(Client) if not name.startswith("_")}
    assert ours == set(PUBLIC)
    assert set(ASYNC.values()) <= vars(Client).keys()


@pytest.mark.deep
@pytest.mark.parametrize("name", [*PUBLIC, "__init__"])
def test_both_clients_have_the_same_signatures_and_docstrings(name: str) -> None:
    ours, theirs = getattr(Client, name), getattr(aio.Client, name)
    if isinstance(theirs, property):
        assert isinstance(ours, property) and ours.__doc__ == theirs.__doc__
        ours, theirs = ours.fget, theirs.fget
    ours = ours.__get__(object())  # Binding removes `self`, whose type differs.
    signature = inspect.signature(theirs.__get__(object()), annotation_format=Format.STRING)
    if name == "range":
        signature = signature.replace(return_annotation="Rows")
    if name in ("ls", "history"):
        signature = signature.replace(return_annotation=signature.return_annotation.removeprefix("Async"))
    if name in ("transact", "transactional"):  # These take functions that are not coroutines.
        assert list(inspect.signature(ours).parameters) == list(signature.parameters)
    else:
        assert inspect.signature(ours, annotation_format=Format.STRING) == signature
    expected = (inspect.getdoc(theirs) or "").replace("await ", "").replace("async with", "with")
    assert inspect.getdoc(ours) == expected.replace("async for", "for")
    assert ours.__doc__
    assert not inspect.iscoroutinefunction(ours)


def test_repr_shows_the_endpoints(client: Client) -> None:
    assert repr(client) == "<ostraka.Client of a1:1>"


def test_put_get_delete_count(client: Client) -> None:
    assert client.get("k") is None
    assert client.put("k", "ö") == PutResult(revision=2)
    assert client.put(b"k", b"\xff", prev=True) == PutResult(3, KeyValue(b"k", "ö".encode(), 2, 2, 1))
    assert client.get("k", serializable=True) == KeyValue(b"k", b"\xff", 2, 3, 2)
    assert client.count() == 1
    assert client.delete("k").deleted == 1
    assert client.delete(prefix="k").deleted == 0


def test_administrative_calls(client: Client) -> None:
    assert client.status("a2:1").header.node == "n2"
    assert [member.node for member in client.members().members] == ["n1", "n2", "n3"]
    client.transfer_leader(1, "n3")
    assert client.finish_upgrade() == 5
    assert client.shards().shards[0].leader_node == "n3"


def test_a_range_reads_a_page_when_it_is_needed(client: Client, cluster: FakeCluster) -> None:
    for i in range(40):
        client.put(f"key{i:03}", "v" * 50)
    before = calls(cluster)
    found = client.range(prefix="key")
    assert calls(cluster) == before
    assert next(found).key == b"key000"
    assert calls(cluster) == before + 1
    assert [kv.key for kv in found] == [b"key%03d" % i for i in range(1, 40)]
    assert calls(cluster) > before + 5  # The fake node's pages are small.
    assert list(found) == []


def test_a_range_is_checked_before_it_is_read(client: Client, cluster: FakeCluster) -> None:
    with pytest.raises(ValueError, match="limit must be 0 or more; got -1"):
        client.range(limit=-1)
    assert list(client.range(limit=0)) == []
    assert calls(cluster) == 0


def test_a_range_may_be_left_early(client: Client, cluster: FakeCluster) -> None:
    for i in range(20):
        client.put(f"key{i:03}", "v" * 50)
    for kv in client.range():
        assert kv.key == b"key000"
        break
    seen = calls(cluster)
    assert client.count() == 20
    assert calls(cluster) == seen + 1  # No page was prefetched.


@pytest.mark.deep
def test_no_response_is_an_unknown_outcome_for_a_write_but_not_for_a_read(client: Client, cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        node.behaviour = silent
    with pytest.raises(errors.OutcomeUnknown):
        client.put("k", "v", timeout=0.2)
    with pytest.raises(errors.DeadlineExceeded):
        client.get("k", timeout=0.05)


def test_a_write_on_a_connection_that_breaks_takes_effect_once(client: Client, cluster: FakeCluster) -> None:
    client.put("k", "v")
    leader = cluster.nodes[0]

    def die(call: Call) -> None:
        leader.die()

    leader.behaviour = die
    cluster.leader = "n2"
    assert client.put("k", "w").revision == 3
    found = client.get("k")
    assert found is not None and (found.value, found.version) == (b"w", 2)


def test_a_write_that_was_definitely_not_applied_is_retried() -> None:
    cluster = FakeCluster(1)
    node = cluster.nodes[0]
    failures = iter([failing(Status.UNAVAILABLE, pb.NO_LEADER)] * 2)
    node.behaviour = lambda call: next(failures, node.serve)(call)
    with Client("a1:1", _transport=cluster) as client:
        client.put("k", "v")
    assert len(node.calls) == 3


def test_invalid_arguments_are_rejected(client: Client, cluster: FakeCluster) -> None:
    with pytest.raises(TypeError, match="not int"):
        client.put("k", 1)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="missing 1 required positional argument"):
        client.put("k")  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="positive and finite"):
        client.get("k", timeout=0)
    with pytest.raises(ValueError, match="not of the form"):
        Client("nowhere:")
    assert calls(cluster) == 0


def test_an_exception_leaves_no_reference_cycle(client: Client, cluster: FakeCluster) -> None:
    """Otherwise, large values in the exception's frames would stay in memory until a garbage collection."""
    cluster.nodes[0].behaviour = failing(Status.INVALID_ARGUMENT, pb.INVALID)
    gc.disable()
    try:
        try:
            client.get("k")
        except errors.InvalidRequest as error:
            error_ref = weakref.ref(error)
        client.status("a2:1")  # After this, the loop thread has finished the iteration of the failed call.
        assert error_ref() is None
    finally:
        gc.enable()
