"""Access control with real processes and TLS: other clients, restores, lockouts, and the secrecy of tokens."""

import asyncio
import json
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from ostraka import Client, PermissionDenied, Unauthenticated
from ostraka._protocol import tokens
from ostraka.testing._devcluster.ports import HOST
from tests.certificates import create_certs
from tests.e2e.commands import OSTRAKA, output, run
from tests.e2e.harness import Cluster, configured, tool
from tests.e2e.member import Member, environment
from tests.upgrade import releases

pytestmark = [pytest.mark.e2e, pytest.mark.long]

NODES = ("n1", "n2", "n3")
TIMEOUT_S = 60
OLD_PROGRAM = """
import sys
import ostraka
from ostraka import Client
from ostraka.errors import OstrakaError

wheel, endpoints, ca, cert, key = sys.argv[1:]
assert ostraka.__file__.startswith(wheel)
with Client(endpoints.split(","), ca=ca, cert=cert, key=key, timeout=60) as client:
    with client.lock("shop/lock") as lock, client.lease() as lease:
        client.put("shop/a", "1", fence=lock)
        client.put("shop/z", "2", lease=lease)
        client.transact(lambda tx: tx.put("shop/a", tx.get("shop/z").value))
        print([each.value for each in client.range(prefix="shop/") if each.key in (b"shop/a", b"shop/z")])
    client.position()
    for denied in (lambda: client.get("bank/a"), lambda: client.put("bank/a", "stolen")):
        try:
            denied()
        except OstrakaError as error:
            print(type(error).__name__, error)
"""


@dataclass(frozen=True)
class Secured:
    """A cluster that requires client certificates. Each node has its own emergency token."""

    cluster: Cluster
    certs: Path

    def emergency_file(self, node: str) -> Path:
        return self.certs / f"{node}.token"

    def client(self, certificate: str, token: str | None = None) -> Client:
        ca, cert, key = self.files(certificate)
        return Client(self.cluster.endpoints, ca=ca, cert=cert, key=key, token=token, timeout=TIMEOUT_S)

    def command(self, certificate: str, *arguments: str | Path) -> list[str]:
        ca, cert, key = self.files(certificate)
        options = (f"--ca={ca}", f"--cert={cert}", f"--key={key}", f"--timeout={TIMEOUT_S}")
        return [OSTRAKA, f"--endpoints={','.join(self.cluster.endpoints)}", *options, *map(str, arguments)]

    def files(self, certificate: str) -> tuple[str, str, str]:
        return f"{self.certs}/ca.crt", f"{self.certs}/{certificate}.crt", f"{self.certs}/{certificate}.key"

    def grpcurl(
        self, certificate: str, method: str, request: object, token: str = ""
    ) -> subprocess.CompletedProcess[str]:
        ca, cert, key = self.files(certificate)
        header = ("-expand-headers", "-H", "authorization: Bearer ${TOKEN}") if token else ()
        options = ("-cacert", ca, "-cert", cert, "-key", key, *header, "-d", json.dumps(request))
        command = [tool("grpcurl"), *options, self.cluster.endpoints[0], f"ostraka.v1.{method}"]
        variables = {**environment(), "TOKEN": token}
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S)

    def page(self, member: Member, path: str, token: str = "") -> bytes:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        request = urllib.request.Request(f"https://{HOST}:{member.node.http_port}{path}", headers=headers)
        context = ssl.create_default_context(cafile=self.certs / "ca.crt")
        with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as response:
            return bytes(response.read())


@contextmanager
def started(directory: Path, certs: Path, size: int) -> Iterator[Secured]:
    settings = f'client_ca = "{certs}/client-ca.crt"\n[logging]\nlevel = "debug"\n'

    async def until_ready() -> None:
        async with cluster.client(cert=certs / "admin.crt", key=certs / "admin.key") as client:
            await cluster.until_ready(client)

    with configured(directory / "cluster", size=size, settings=settings, certs=certs) as cluster:
        secured = Secured(cluster, certs)
        for member in cluster:
            with member.node.config_file.open("a") as config:
                config.write(f'[access]\nadmin_token_file = "{secured.emergency_file(member.name)}"\n')
        cluster.start()
        asyncio.run(until_ready())
        yield secured


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """Three nodes in mode `on`, with two shards. The certificate `nobody` identifies no user."""
    directory = tmp_path_factory.mktemp("access")
    certs = create_certs(directory / "certs", clients=("n1",))
    for suffix in ("crt", "key"):
        (certs / f"n1.{suffix}").rename(certs / f"named-like-n1.{suffix}")
    create_certs(certs, *NODES, clients=("admin", "shop", "nobody"))
    for node in NODES:
        (certs / f"{node}.token").write_text(f"{tokens.generate()}\n")
    with started(directory, certs, len(NODES)) as secured, secured.client("admin") as admin:
        admin.split("shop/m")
        admin.put("bank/a", "100")
        admin.access.grant("admins", "admin")
        admin.access.add_user("admin", roles="admins", certificates="admin")
        admin.access.grant("shop", "read,write,lock", prefix="shop/")
        admin.access.add_user("shop", roles="shop", certificates="shop")
        admin.access.set_mode("on")
        yield secured


def new_token(secured: Secured, user: str) -> str:
    with secured.client("admin") as admin:
        return admin.access.create_token(user).token


def test_the_previous_sdk_works_with_a_certificate_and_one_prefix(secured: Secured) -> None:
    wheel, endpoints = str(releases.wheel(releases.PREVIOUS)), ",".join(secured.cluster.endpoints)
    python = ("env", f"PYTHONPATH={wheel}", sys.executable, "-c", OLD_PROGRAM)
    values, denied_get, denied_put = output(*python, wheel, endpoints, *secured.files("shop")).splitlines()
    assert values == "[b'2', b'2']"
    assert all(word in denied_get for word in ("PermissionDenied", "shop", "read", "bank/a"))
    assert all(word in denied_put for word in ("PermissionDenied", "shop", "write", "bank/a"))
    with secured.client("admin") as admin:
        assert (found := admin.get("bank/a")) and found.value == b"100"


@pytest.mark.parametrize("certificate", ["named-like-n1", "n1"])
def test_a_certificate_with_a_nodes_name_has_no_privilege_on_the_client_port(
    secured: Secured, certificate: str
) -> None:
    with secured.client(certificate) as client, pytest.raises(Unauthenticated):
        client.get("bank/a")
    with secured.client(certificate, new_token(secured, "shop")) as client, pytest.raises(PermissionDenied):
        client.get("bank/a")


def test_a_producer_can_use_every_put_of_the_blocking_client(secured: Secured) -> None:
    with secured.client("admin") as admin:
        admin.access.grant("web", "produce", prefix="jobs/")
        admin.access.add_user("web", roles="web")

        with secured.client("nobody", new_token(secured, "web")) as web:
            assert web.queue("jobs/mail").put_many(["1", "2"], keys=["a", "b"]) == [1, 2]
            assert web.typed(int).queue("jobs/mail").put_many([3, 4]) == [3, 4]
            assert web.queue("jobs/mail").put("5") == 5
            assert web.queue("jobs/mail").get_or_put("6", key="a") == (1, False)

        assert [job.text for job in admin.queue("jobs/mail").jobs()] == ["1", "2", "3", "4", "5"]


def test_grpcurl_works_with_a_token(secured: Secured) -> None:
    token = new_token(secured, "shop")
    own, other = {"key": "c2hvcC9i", "value": "aGk="}, {"key": "YmFuay9h"}  # shop/b and bank/a
    assert secured.grpcurl("nobody", "KV/Put", own, token).returncode == 0
    assert json.loads(secured.grpcurl("nobody", "KV/Get", {"key": own["key"]}, token).stdout)["kv"]["value"] == "aGk="
    assert "Code: PermissionDenied" in secured.grpcurl("nobody", "KV/Get", other, token).stderr
    assert "Code: Unauthenticated" in secured.grpcurl("nobody", "KV/Put", own).stderr
    # An invalid token does not fall back to the certificate.
    assert "Code: Unauthenticated" in secured.grpcurl("shop", "KV/Put", own, tokens.generate()).stderr


def test_a_restore_keeps_users_and_roles(secured: Secured, tmp_path: Path) -> None:
    token, backup = new_token(secured, "shop"), tmp_path / "backup.db"
    output(*secured.command("admin", "backup", "create", backup))
    with started(tmp_path, secured.certs, size=1) as restored:
        output(*restored.command("admin", "restore", backup))
        with secured.client("admin") as source, restored.client("admin") as target:
            before, after = source.access.policy(), target.access.policy()
        assert (after.mode, after.users, after.roles) == (before.mode, before.users, before.roles)
        with restored.client("nobody", token) as shop:
            shop.put("shop/restored", "yes")
            with pytest.raises(PermissionDenied):
                shop.get("bank/a")


@pytest.mark.parametrize("node", NODES)
def test_a_nodes_emergency_token_ends_a_lockout_on_that_node_only(secured: Secured, node: str) -> None:
    def as_operator(through: str, *arguments: str) -> list[str]:
        options = (f"--endpoints={secured.cluster[through].endpoint}", "--token-file", secured.emergency_file(node))
        return secured.command(node, *options, *arguments)

    with secured.client("admin") as admin:
        admin.access.edit_user("admin", add_certificates="lost", remove_certificates="admin")
    try:
        with secured.client("admin") as admin, pytest.raises(Unauthenticated):
            admin.access.policy()
        assert run(*as_operator(NODES[NODES.index(node) - 1], "user", "list")).returncode == 4
    finally:
        output(*as_operator(node, "user", "edit", "admin", "--add-certificate", "admin"))
    with secured.client("admin") as admin:
        assert admin.access.whoami().user.name == "admin"


def test_no_token_appears_in_logs_metrics_data_backups_errors_or_arguments(secured: Secured, tmp_path: Path) -> None:
    files = {name: tmp_path / f"{name}.token" for name in ("admin", "shop", "unknown")}
    for user in ("admin", "shop"):
        files[user].write_text(output(*secured.command("admin", "token", "create", user, "--ttl", "1d")))
    files["unknown"].write_text(tokens.generate())
    files["emergency"] = secured.emergency_file("n1")
    secrets = {name: file.read_text().strip() for name, file in files.items()}
    assert all(map(tokens.is_well_formed, secrets.values()))

    def command(name: str, *arguments: str | Path) -> list[str]:
        return secured.command("nobody", "--token-file", files[name], *arguments)

    places: dict[str, bytes] = {}
    for name, arguments, succeeds in (
        ("shop", ("lock", "shop/job", "--", "sh", "-c", "cat /proc/$PPID/cmdline /proc/$$/cmdline"), True),
        ("shop", ("get", "bank/a"), False),
        ("unknown", ("get", "shop/a"), False),
        ("emergency", (f"--endpoints={secured.cluster.endpoints[0]}", "token", "list", "--json"), True),
        ("admin", ("backup", "create", tmp_path / "backup.db"), True),
    ):
        result = run(*command(name, *arguments))
        assert (result.returncode == 0) == succeeds, result.stderr
        places[f"{name}: {arguments[0]}"] = (result.stdout + result.stderr).encode()
    places["malformed"] = secured.grpcurl("nobody", "KV/Get", {}, f"{secrets['shop']} !").stderr.encode()
    places["backup"] = (tmp_path / "backup.db").read_bytes()
    for member in secured.cluster:
        places[f"{member.name}: status page"] = secured.page(member, "/", secrets["admin"])
        places[f"{member.name}: metrics"] = secured.page(member, "/metrics")
        places[f"{member.name}: arguments"] = Path(f"/proc/{member.pid}/cmdline").read_bytes()
    places.update(contents(secured.cluster.directory))

    # The searched places include the audit log and the stored policy.
    assert any(b"authentication failed" in content for content in places.values())
    assert any(tokens.hash_of(secrets["shop"]) in content for content in places.values())
    random_parts = {name: token.removeprefix(tokens.PREFIX)[:20].encode() for name, token in secrets.items()}
    leaks = [(name, place) for name, part in random_parts.items() for place, found in places.items() if part in found]
    assert leaks == []


def contents(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each file below `directory`. A running node may delete files meanwhile."""
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            yield str(path), path.read_bytes()
