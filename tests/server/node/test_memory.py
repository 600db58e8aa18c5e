"""The limits on clients follow from the memory that the process may use."""

import pytest

from ostraka_server.base.config import Limits
from ostraka_server.node.memory import available_bytes


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", {"memory.max": "4096"}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "4096", "memory.max": "8192"}),
        ("5:cpu:/a\n4:memory:/not/mounted", {"memory/memory.limit_in_bytes": "4096"}),
    ],
)
def test_the_lowest_limit_of_the_control_groups_applies(tmp_path, membership, files):
    machine_bytes = available_bytes(tmp_path)
    for name, text in {"proc/self/cgroup": membership, **{f"sys/fs/cgroup/{n}": t for n, t in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert available_bytes(tmp_path) == 4096 < machine_bytes


def test_two_gibibytes_are_enough_for_10000_clients_and_20000_streams():
    limits = Limits(memory_bytes=2 << 30)
    assert min(limits.connections_allowed, limits.exchange_streams_allowed, limits.requests_allowed) > 10_000
    assert min(limits.long_rpcs_allowed, limits.watches_max) > 20_000
    assert limits.http_connections_allowed > 30_000


@pytest.mark.parametrize("memory_bytes", [1, 1 << 40])
def test_configured_limits_do_not_depend_on_the_memory(memory_bytes):
    limits = Limits(memory_bytes=memory_bytes, connections_max=5000, streams_max=6000, rpcs_max=7000)
    assert (limits.connections_allowed, limits.http_connections_allowed) == (5000, 5000)
    assert (limits.exchange_streams_allowed, limits.requests_allowed, limits.long_rpcs_allowed) == (6000, 7000, 7000)
