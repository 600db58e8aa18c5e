"""The connection limit adapts to the operating system's limit on open files."""

from __future__ import annotations

import resource
from dataclasses import replace

import pytest

from ostraka_server.config import Address
from ostraka_server.node.open_files import RESERVED_FILES, raise_open_files_limit, warn_about_open_files_limit
from tests.rigs.node.base import CONFIG

WANTED = CONFIG.limits.connections_max + RESERVED_FILES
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
    assert raise_open_files_limit(CONFIG) is CONFIG
    assert limits == [soft, before[1]]


def test_the_ports_for_clients_share_the_open_files(limits):
    limits[:] = 256, 1000
    config = replace(CONFIG, listen_etcd=Address("127.0.0.1", 2379))
    assert raise_open_files_limit(config).limits.connections_max == (1000 - RESERVED_FILES) // 2


def test_low_hard_limit_reduces_the_connection_limit(limits):
    limits[:] = 256, 1000
    assert raise_open_files_limit(CONFIG).limits.connections_max == 1000 - RESERVED_FILES
    assert limits == [1000, 1000]


@pytest.mark.parametrize("ceiling", [256, 257, 1000, WANTED - 1])
def test_a_ceiling_below_the_hard_limit_is_found_as_on_macos(limits, monkeypatch, ceiling):
    def setrlimit(which, new):
        if new[0] > ceiling:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = new

    limits[:] = 256, UNLIMITED
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert raise_open_files_limit(CONFIG).limits.connections_max == max(1, ceiling - RESERVED_FILES)
    assert limits == [ceiling, UNLIMITED]


def test_the_warning_names_the_remedy(caplog):
    warn_about_open_files_limit(1024, 744)
    assert "LimitNOFILE" in str(vars(caplog.records[0]))
