"""Every node of a replicated shard responds as etcd does, also with a raised limit on requests."""

from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.comparison import compare
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.programs import Step
from tests.etcd.servers import running_etcd, running_replicated

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.ci]

REQUEST_BYTES_MAX = 3 << 20

STALE_READS = (
    Step("Range", pb.RangeRequest(key=b"a", serializable=True)),
    Step("Range", pb.RangeRequest(key=b"a", range_end=b"z", serializable=True)),
)
PROGRAMS = {
    "serializable reads after writes": [
        step
        for read in STALE_READS
        for write in (Step("Put", pb.PutRequest(key=b"a")), Step("DeleteRange", pb.DeleteRangeRequest(key=b"a")))
        for step in (write, read)
    ],
    "large values": [
        Step("Put", pb.PutRequest(key=b"a", value=bytes(REQUEST_BYTES_MAX - 1000))),
        Step("Put", pb.PutRequest(key=b"b", value=bytes(REQUEST_BYTES_MAX + 1000))),
        Step("Put", pb.PutRequest(key=b"c", value=bytes(2 << 20))),
        Step("Range", pb.RangeRequest(key=b"a", range_end=b"z")),
    ],
}


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Connection]]:
    """Connections to etcd, and then to each of three nodes."""
    with (
        running_etcd(tmp_path_factory.mktemp("etcd"), f"--max-request-bytes={REQUEST_BYTES_MAX}") as theirs,
        running_replicated(
            tmp_path_factory.mktemp("ostraka"), OSTRAKA_ETCD_REQUEST_BYTES_MAX=str(REQUEST_BYTES_MAX)
        ) as ours,
        ExitStack() as stack,
    ):
        yield [stack.enter_context(closing(Connection(address))) for address in (theirs, *ours)]


@pytest.mark.parametrize("name", PROGRAMS)
def test_leader_and_followers_have_the_same_results(name: str, servers: list[Connection]) -> None:
    real_etcd, *nodes = servers
    for node in nodes:
        mismatch = compare(PROGRAMS[name], real_etcd, node)
        assert mismatch is None, str(mismatch)[:2000]
