"""The connection limit adapts to the operating system's limit on open files."""

import resource
from dataclasses import replace

import pytest

from ostraka_server.base.config import Address, Limits
from ostraka_server.node.open_files import RESERVED_MAX, RESERVED_MIN, OpenFiles
from tests.rigs.node.base import CONFIG

WANTED = CONFIG.limits.connections_allowed + RESERVED_MAX
UNLIMITED = resource.RLIM_INFINITY


@pytest.fixture
def limits(monkeypatch):
    """The soft and hard limits of the process."""
    allowed = [1024, 4096]
    monkeypatch.setattr(resource, "getrlimit", lambda which: tuple(allowed))
    monkeypatch.setattr(resource, "setrlimit", lambda which, new: allowed.__setitem__(slice(None), new))
    return allowed


@pytest.mark.parametrize(
    ("before", "soft"),
    [
        ((1024, 1 << 20), WANTED),
        ((1024, UNLIMITED), WANTED),
        ((1 << 20, 1 << 20), 1 << 20),
        ((UNLIMITED,) * 2, UNLIMITED),
    ],
)
def test_soft_limit_is_raised_if_it_is_too_low(limits, before, soft):
    limits[:] = before
    assert OpenFiles(CONFIG).quota.limit >= CONFIG.limits.connections_allowed
    assert limits == [soft, before[1]]


def test_the_ports_for_clients_share_the_open_files(limits):
    limits[:] = 256, 20_000
    config = replace(CONFIG, listen_etcd=Address("127.0.0.1", 2379))
    assert OpenFiles(config).quota.limit == 20_000 - RESERVED_MAX


def test_low_hard_limit_reduces_the_connection_limit(limits):
    limits[:] = 256, 1000
    assert OpenFiles(CONFIG).quota.limit == 1000 - RESERVED_MIN
    assert limits == [1000, 1000]


@pytest.mark.parametrize("ceiling", [256, 257, 1000, 2047])
def test_a_ceiling_below_the_hard_limit_is_found_as_on_macos(limits, monkeypatch, ceiling):
    def setrlimit(which, new):
        if new[0] > ceiling:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = new

    limits[:] = 256, UNLIMITED
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert OpenFiles(CONFIG).quota.limit == max(1, ceiling - RESERVED_MIN)
    assert limits == [ceiling, UNLIMITED]


@pytest.mark.parametrize(
    ("hard", "connections_max", "warns"),
    [(4096, 0, True), (20_000, 0, False), (20_000, 19_000, True), (1024, 500, False)],
)
def test_a_warning_names_the_remedy_if_the_files_are_too_few(limits, caplog, hard, connections_max, warns):
    limits[:] = 256, hard
    OpenFiles(replace(CONFIG, limits=Limits(connections_max=connections_max))).warn_if_scarce()
    assert ["LimitNOFILE" in str(vars(record)) for record in caplog.records] == [True] * warns
