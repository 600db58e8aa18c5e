"""The servers that the end-to-end tests of etcd's API share. Each test empties them before it uses them."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.etcd.differential.connection import Connection
from tests.etcd.differential.runner import clear
from tests.etcd.servers import DevCluster, running_etcd, running_ostraka


@pytest.fixture(scope="package")
def real_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connection]:
    with running_etcd(tmp_path_factory.mktemp("etcd")) as address, closing(Connection(address)) as connection:
        yield connection


@pytest.fixture(scope="package")
def dev_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    with running_ostraka(tmp_path_factory.mktemp("ostraka")) as cluster:
        yield cluster


@pytest.fixture
def remote_etcd(dev_etcd: DevCluster) -> Iterator[Connection]:
    """A connection to the node that has no replica of the pinned shard, which is empty."""
    with closing(Connection(dev_etcd.without_replica)) as connection:
        clear(connection)
        yield connection
