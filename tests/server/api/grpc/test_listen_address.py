"""A node that cannot listen on its configured address names the setting to change."""

import errno
import socket
from unittest.mock import Mock

import pytest

from ostraka_server.api.grpc.server import PortTaken, check_address
from ostraka_server.base.config import Address


def test_an_address_that_the_machine_lacks_is_rejected(monkeypatch):
    address = Address("127.0.0.1", 7401)
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=[None, OSError(errno.EADDRNOTAVAIL, "not available")]))
    check_address(address, "listen_client")
    with pytest.raises(PortTaken, match=r"not an address of this machine.*set listen_client"):
        check_address(address, "listen_client")
