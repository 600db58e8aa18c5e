"""Real nodes with TLS and access control work with the RPC engine grpcio, and while their engines differ."""

import asyncio
import signal
from pathlib import Path

import pytest

from ostraka import PermissionDenied, Unauthenticated
from ostraka._transport.tls import Tls, client_contexts
from ostraka.aio import Client
from tests.certificates import create_certs
from tests.e2e.harness import configured
from tests.e2e.member import Member
from tests.rigs.http2_client import connect

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TIMEOUT_S = 60
GRPCIO = 'rpc_engine = "grpcio"\n'
TRUE_BINARY = 0xFE03
"""A setting of HTTP/2 that only grpcio announces."""


def test_a_secured_cluster_runs_on_grpcio_and_switches_one_node_at_a_time(tmp_path: Path) -> None:
    certs = create_certs(tmp_path / "certs", "n1", "n2", "n3", clients=("admin", "shop", "nobody"))

    def client(name: str, token: str | None = None) -> Client:
        files = {"cert": certs / f"{name}.crt", "key": certs / f"{name}.key"}
        return cluster.client(timeout=TIMEOUT_S, token=token, **files)

    async def uses_grpcio(member: Member) -> set[bool]:
        context, found = client_contexts(Tls(certs / "ca.crt", certs / "shop.crt", certs / "shop.key")).get(), set()
        context.set_alpn_protocols(["h2"])
        for address in (member.endpoint, member.node.etcd_address):
            async with connect(address, tls=context) as connection:
                found.add(TRUE_BINARY in connection.server_settings)
        return found

    async def check_rights(token: str, value: bytes) -> None:
        async with client("shop") as by_certificate, client("nobody", token) as by_token, client("nobody") as nobody:
            for each in (by_certificate, by_token):
                async with each.lock("shop/lock") as lock:
                    await each.put("shop/key", value, fence=lock)
                assert (await each.get("shop/key")).value == value
                with pytest.raises(PermissionDenied):
                    await each.put("bank/key", value)
            with pytest.raises(Unauthenticated):
                await nobody.get("shop/key")

    async def scenario() -> None:
        async with client("admin") as admin:
            await cluster.until_ready(admin)
            for name, permissions, prefix in ("admin", "admin", None), ("shop", "read,write,lock", "shop/"):
                await admin.access.grant(name, permissions, prefix=prefix)
                await admin.access.add_user(name, roles=name, certificates=name)
            await admin.access.set_mode("on")
            token = (await admin.access.create_token("shop")).token
            assert [await uses_grpcio(member) for member in cluster] == 3 * [{True}]
            await check_rights(token, b"grpcio")

            switched = await cluster.leader(admin)
            switched.signal(signal.SIGTERM)
            assert switched.wait() == 0
            switched.node.config_file.write_text(switched.node.config_file.read_text().removeprefix(GRPCIO))
            switched.start()
            await cluster.until_ready(admin)
            assert await uses_grpcio(switched) == {False}
            await check_rights(token, b"mixed")

    settings = f'client_ca = "{certs}/client-ca.crt"\n'
    with configured(tmp_path / "cluster", settings=settings, certs=certs, etcd=True) as cluster:
        for member in cluster:
            member.node.config_file.write_text(GRPCIO + member.node.config_file.read_text())
        cluster.start()
        asyncio.run(scenario())
