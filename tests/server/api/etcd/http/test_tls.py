"""The JSON port on a real socket with TLS, on the event loop that nodes use."""

import asyncio
import ssl
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest
import uvloop

from ostraka._util.clock import BootClock
from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka_server.api import PortTaken
from ostraka_server.base.config import Address, Tls
from ostraka_server.base.tls.certificates import Certificates
from tests.certificates import create_certs
from tests.server.api.etcd.http.client import b64
from tests.server.api.etcd.http.json_node import JsonNode


def put(address: Address, certs: Path, client: str | None) -> int:
    """Write a large value to a key of the user `a`, and return the HTTP status."""
    context = ssl.create_default_context(cafile=certs / "ca.crt")
    context.check_hostname = False
    if client is not None:
        context.load_cert_chain(certs / f"{client}.crt", certs / f"{client}.key")
    with closing(HTTPSConnection(address.host, address.port, context=context, timeout=60)) as http:
        http.request("POST", "/v3/kv/put", f'{{"key": "{b64(b"a/1")}", "value": "{b64(bytes(500_000))}"}}')
        with http.getresponse() as response:
            return response.status


@pytest.mark.deep
def test_the_port_requires_and_identifies_the_certificates_of_clients(tmp_path: Path) -> None:
    certs = create_certs(tmp_path, "n1", clients=("a.example", "b.example"))
    settings = Tls(ca=certs / "ca.crt", cert=certs / "n1.crt", key=certs / "n1.key", client_ca=certs / "client-ca.crt")

    async def check() -> None:
        node = JsonNode(BootClock())
        node.set_mode(ACCESS_ON)
        address = await node.server.listen(Address("127.0.0.1", 0), Certificates(settings).for_clients())
        try:
            assert await asyncio.to_thread(put, address, certs, "a.example") == 200
            assert await asyncio.to_thread(put, address, certs, "b.example") == 403
            with pytest.raises((ssl.SSLError, ConnectionError)):
                await asyncio.to_thread(put, address, certs, None)
            with pytest.raises(PortTaken, match="listen_etcd_http"):
                await JsonNode(BootClock()).server.listen(address)
        finally:
            await node.server.close(0)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(check())
