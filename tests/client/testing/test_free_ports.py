"""A cluster gets all the ports that it has requested, or an error."""

import socket
from contextlib import ExitStack

import pytest

from ostraka.testing._devcluster import ports


@pytest.fixture
def busy_port():
    with ExitStack() as stack:
        with ports.reserved(1) as (port,):
            stack.enter_context(socket.create_server((ports.HOST, port)))
        yield port


def test_a_lack_of_free_ports_is_an_error(busy_port, monkeypatch):
    monkeypatch.setattr(ports, "_candidates", lambda: iter([busy_port]))
    with pytest.raises(OSError, match="only 0 of 1 "), ports.reserved(1):
        pass


def test_a_busy_port_does_not_stay_reserved(busy_port):
    with ExitStack() as held, socket.socket(type=socket.SOCK_DGRAM) as marker:
        assert not ports.reserve(busy_port, held)
        marker.bind((ports.HOST, busy_port))
