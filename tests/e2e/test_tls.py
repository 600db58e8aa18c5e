"""A cluster whose ports all speak TLS: who is let in, what others are told, and certificates that change under load."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from ostraka.checking import Outcome
from tests.certificates import EXPIRED, made
from tests.e2e.commands import OSTRAKA, output, run
from tests.e2e.harness import Cluster, configured, connection_error, tool, until
from tests.e2e.load import BACKGROUND_PAUSE_S, Load
from tests.e2e.proof import prove

pytestmark = pytest.mark.e2e

NODES = ("n1", "n2", "n3")
ROTATIONS = 10
AGE_MS = 200
"""Of connections, so that each rotation meets new ones."""


def settings(certs: Path, more: str = "") -> str:
    """Clients need a certificate, too."""
    return f'client_ca = "{certs}/client-ca.crt"\n{more}'


async def refusal(cluster: Cluster, **files: Path) -> str:
    """What a client hears that connects with these files."""
    async with cluster.client(**files) as client:
        return await connection_error(client)


@pytest.mark.long
def test_only_who_shows_a_good_certificate_is_let_in(tmp_path: Path) -> None:
    certs = made(tmp_path / "certs", *NODES, clients=("shop",))
    foreign = made(tmp_path / "foreign", *NODES, clients=("shop",))
    late = made(tmp_path / "late", clients=("late",), days=EXPIRED)
    own = {"cert": certs / "shop.crt", "key": certs / "shop.key"}

    async def knock() -> None:
        async with cluster.client(**own) as client:
            await cluster.until_ready(client)
            await client.put("key", "value")
            for member in cluster:  # followers forward to the leader, with certificates of theirs
                flags = ("--ca", f"{certs}/ca.crt", "--cert", f"{own['cert']}", "--key", f"{own['key']}")
                assert output(OSTRAKA, "--endpoints", member.endpoint, *flags, "get", "key") == "value\n"
        assert "requires a client certificate" in await refusal(cluster)
        unknown, expired = "it may not trust the CA that signed it", "certificate has expired"
        for directory, name, why in ((foreign, "shop", unknown), (late, "late", expired)):
            said = await refusal(cluster, cert=directory / f"{name}.crt", key=directory / f"{name}.key")
            assert f"it rejected the certificate in {directory}/{name}.crt" in said
            assert why in said
        cluster.ca = foreign / "ca.crt"
        assert f"the node's certificate is not signed by a CA in {foreign}/ca.crt" in await refusal(cluster, **own)
        cluster.ca = None
        assert "it requires TLS" in await refusal(cluster)

    with configured(tmp_path / "cluster", settings=settings(certs), certs=certs) as cluster:
        cluster.start()
        asyncio.run(knock())
        files = ("-cacert", f"{certs}/ca.crt", "-cert", f"{own['cert']}", "-key", f"{own['key']}")
        told = output(tool("grpcurl"), *files, cluster.endpoints[0], "ostraka.v1.Cluster/Members")
        assert len(json.loads(told)["members"]) == 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("stranger", "days", "why"),
    [
        ("n3", EXPIRED, "the peer's certificate was rejected: certificate has expired"),
        ("n4", 1, "the peer's certificate is for localhost, n4, node.ostraka.internal, not for n3"),
        (None, 1, "the peer's certificate was rejected: unable to get local issuer certificate"),
    ],
)
def test_a_node_without_its_own_good_certificate_is_refused_by_name_of_the_cause(
    stranger: str | None, days: float, why: str, tmp_path: Path
) -> None:
    certs = made(tmp_path / "certs", "n1", "n2")
    bad = made(tmp_path / "foreign", "n3") if stranger is None else made(certs, stranger, days=days)
    for suffix in ("crt", "key"):
        (certs / f"n3.{suffix}").write_bytes((bad / f"{stranger or 'n3'}.{suffix}").read_bytes())

    async def told() -> bool:
        return all(why in cluster[node].log_text() for node in ("n1", "n2"))

    with configured(tmp_path / "cluster", certs=certs) as cluster:
        cluster.start()
        asyncio.run(until(told, f"n1 and n2 say: {why}"))
        assert "serving" not in cluster["n3"].log_text()


@pytest.mark.long
def test_a_node_with_the_wrong_files_does_not_start_and_says_why(tmp_path: Path) -> None:
    certs = made(tmp_path / "certs", *NODES)
    with configured(tmp_path / "cluster", certs=certs) as cluster:
        (certs / "n1.key").write_bytes((certs / "n2.key").read_bytes())
        answer = run(OSTRAKA, "serve", "--config", str(cluster["n1"].node.config_file))
    assert answer.returncode == 4
    assert "n1.key is not the key of the certificate in" in answer.stderr


def test_certificates_are_replaced_under_load_and_no_call_is_lost(tmp_path: Path) -> None:
    certs = made(tmp_path / "certs", *NODES, clients=("shop",))

    async def rotate() -> None:
        async with cluster.client(cert=certs / "shop.crt", key=certs / "shop.key") as client:
            await cluster.until_ready(client)
            load = Load(client, "rotating/", callers=10, pause_s=BACKGROUND_PAUSE_S)
            async with load:
                for _ in range(ROTATIONS):
                    made(certs, *NODES, clients=("shop",))
                    await load.run(3 * AGE_MS / 1000)
            failed = [each for each in load.history.operations() if each.outcome is not Outcome.OK]
            assert not failed, f"{len(failed)} calls did not succeed, such as {failed[:3]}"
            await prove(load, tmp_path / "history.jsonl")

    aging = settings(certs, f"[limits]\nconnection_age_ms = {AGE_MS}\n")
    with configured(tmp_path / "cluster", settings=aging, certs=certs) as cluster:
        cluster.start()
        asyncio.run(rotate())
