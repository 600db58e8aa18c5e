"""Nodes on an address that is not a loopback address, which exists only in the test's own network namespace."""

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from ostraka_cli.common.exits import Exit
from tests.e2e.commands import OSTRAKA, output, run
from tests.e2e.harness import tool, until
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.tools.network import private_network
from tests.upgrade.releases import RELEASED, install, wheel

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HOST = "192.0.2.1"
WRITER = """
import select, sys, ostraka
with ostraka.Client(sys.argv[1], timeout=30) as client:
    count = client.increment("count")
    print("started", flush=True)
    while not select.select([sys.stdin], [], [], 0.01)[0]:
        count += 1
        assert client.increment("count") == count
"""


class Site:
    """The nodes of one cluster in a network namespace."""

    def __init__(self, inside: Sequence[str], directory: Path, stack: ExitStack) -> None:
        self.inside = inside
        self.directory = directory
        self._stack = stack
        self._running: dict[int, subprocess.Popen[bytes]] = {}

    def configure(self, size: int, settings: str = "") -> None:
        """Write the files of the nodes, which listen on all addresses."""
        numbers = range(1, size + 1)
        members = ",".join(f"n{each}={HOST}:750{each}/{HOST}:740{each}" for each in numbers)
        for number in numbers:
            text = f'cluster = "shop"\nnode = "n{number}"\ndata_dir = "{self.directory}/n{number}"\n'
            text += f'members = "{members}"\n'
            for kind, port in ("client", 7400), ("replica", 7500), ("http", 9400), ("etcd", 2370):
                text += f'listen_{kind} = "0.0.0.0:{port + number}"\nadvertise_{kind} = "{HOST}:{port + number}"\n'
            self.file(number).write_text(text + settings)

    def file(self, number: int) -> Path:
        return self.directory / f"n{number}.toml"

    def contents(self, number: int) -> dict[Path, tuple[int, int]]:
        """Return the size and the time of the last change of everything in a node's data directory."""
        paths = (self.directory / f"n{number}").rglob("*")
        return {path: (path.stat().st_size, path.stat().st_ctime_ns) for path in paths}

    def start(self, number: int, release: Sequence[str] = ()) -> None:
        server = sys.executable, "-P", "-m", "ostraka_server", "--config", str(self.file(number))
        with self.file(number).with_suffix(".log").open("ab") as log:
            process = subprocess.Popen(
                [*self.inside, *KILL_WITH_PARENT, *release, *server], stderr=log, env=environment()
            )
        self._running[number] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def stop(self, number: int) -> None:
        self._running[number].terminate()
        assert self._running[number].wait() == 0

    def ostraka(self, command: str, code: int = 0) -> str:
        """Run a command against the first node, check its exit code, and return all of its output."""
        result = run(*self.inside, OSTRAKA, "--endpoints", f"{HOST}:7401", *command.split())
        assert result.returncode == code, result
        return result.stdout + result.stderr

    def http(self, path: str, *options: str) -> str:
        """Return the body of a response. `path` begins with the port."""
        return output(*self.inside, tool("curl"), "--noproxy", "*", "--silent", *options, f"https://{HOST}:{path}")

    def http_status(self, path: str, *options: str) -> str:
        return self.http(path, "--output", "/dev/null", "--write-out", "%{http_code}", *options)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with private_network() as inside, ExitStack() as stack:
        if not inside:
            pytest.skip("this machine does not allow network namespaces")
        output(*inside, tool("ip"), "address", "add", f"{HOST}/32", "dev", "lo")
        yield Site(inside, tmp_path, stack)


@pytest.fixture
def last_release(tmp_path: Path) -> Sequence[str]:
    return install(wheel(RELEASED[-1]), tmp_path / "release")


def tls_settings(certs: Path) -> str:
    return f'[tls]\nca = "{certs}/ca.crt"\ncert = "{certs}/nodes.crt"\nkey = "{certs}/nodes.key"\n'


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    output(OSTRAKA, "certs", str(tmp_path / "certs"), "--node", f"nodes=n1,n2,n3,{HOST}", "--client", "shop")
    return tmp_path / "certs"


@pytest.mark.ci
def test_a_cluster_is_set_up_with_tokens_and_never_serves_a_stranger(site: Site, certs: Path) -> None:
    emergency, ada = site.directory / "emergency.token", site.directory / "ada.token"
    emergency.write_text("0123456789abcdef" * 4)
    site.configure(3, f'access.admin_token_file = "{emergency}"\n{tls_settings(certs)}')
    for number in 1, 2, 3:
        site.start(number)
    stranger = f"--ca {certs}/ca.crt"

    assert "tls.client_ca" in site.ostraka(f"{stranger} init --timeout 60", Exit.REFUSED)
    operator = f"{stranger} --token-file {emergency}"
    assert "access control is on" in site.ostraka(f"{operator} init --timeout 60 --output {ada}")
    assert "nothing was changed" in site.ostraka(f"{operator} init --output {ada}")
    site.ostraka(f"{stranger} --token-file {ada} health --wait 60s")

    for mode in "audit", "on", "off":
        site.ostraka(f"{stranger} --token-file {ada} access {mode}")
        site.ostraka(f"{stranger} --token-file {ada} put key {mode}")
        site.ostraka(f"{stranger} get key", Exit.REFUSED)
    site.ostraka(f"{stranger} --endpoints 127.0.0.1:7401 members", Exit.REFUSED)  # It could be a proxy.

    trust = "--cacert", f"{certs}/ca.crt"
    assert [site.http_status(f"9401/{path}", *trust) for path in ("status.json", "metrics", "readyz")] == [
        "401",
        "200",
        "200",
    ]


def test_users_with_tokens_replace_a_node_that_has_lost_its_data(site: Site, certs: Path) -> None:
    emergency, ada = site.directory / "emergency.token", site.directory / "ada.token"
    emergency.write_text("0123456789abcdef" * 4)
    site.configure(3, f'access.admin_token_file = "{emergency}"\n{tls_settings(certs)}')
    for number in 1, 2, 3:
        site.start(number)
    founder = f"--ca {certs}/ca.crt --token-file {emergency}"
    for command in f"init --timeout 60 --output {ada}", "health --wait 60s":
        site.ostraka(f"{founder} {command}")
    operator = f"--ca {certs}/ca.crt --token-file {ada} --endpoints {HOST}:7401,{HOST}:7402,{HOST}:7403 --timeout 30"

    site.stop(1)
    shutil.rmtree(site.directory / "n1")
    site.start(1)

    async def is_pending() -> bool:
        return "pending" in await asyncio.to_thread(site.ostraka, f"{operator} node list")

    asyncio.run(until(is_pending, "the empty node is pending"))
    site.ostraka(f"{operator} put key value")
    assert "n1 is not ready" in site.ostraka(f"{operator} health", Exit.DEGRADED)
    site.ostraka(f"{operator} node replace n1")
    site.ostraka(f"{operator} health --wait 60s")


def test_access_off_locks_out_no_client_of_etcd_that_has_a_password(site: Site, certs: Path) -> None:
    emergency = site.directory / "emergency.token"
    emergency.write_text("0123456789abcdef" * 4)
    site.configure(1, f'access.admin_token_file = "{emergency}"\n{tls_settings(certs)}')
    site.start(1)
    operator = f"--ca {certs}/ca.crt --token-file {emergency}"
    for command in "init --access off --timeout 60", "health --wait 60s", "etcd enable --prefix etcd/":
        site.ostraka(f"{operator} {command}")

    etcdctl = *site.inside, tool("etcdctl"), "--endpoints", f"https://{HOST}:2371", "--cacert", f"{certs}/ca.crt"
    output(*etcdctl, "--user", f"root:{emergency.read_text()}", "user", "add", "shop:secret")
    assert output(*etcdctl, "--user", "shop:secret", "put", "key", "value").strip() == "OK"
    assert "invalid user ID or password" in run(*etcdctl, "--user", "shop:wrong", "get", "key").stderr
    assert "user name is empty" in run(*etcdctl, "get", "key").stderr


def test_the_certificate_of_a_node_gets_a_token_and_does_not_become_a_user(site: Site, certs: Path) -> None:
    site.configure(1, f'{tls_settings(certs)}client_ca = "{certs}/client-ca.crt"\n')
    site.start(1)
    as_node = f"--ca {certs}/ca.crt --cert {certs}/nodes.crt --key {certs}/nodes.key"
    token = site.directory / "first.token"

    site.ostraka(f"{as_node} init --timeout 60 --output {site.directory}/missing/first.token", Exit.USAGE)
    assert "formed cluster" in site.ostraka(f"{as_node} init --timeout 60 --output {token}")
    assert "identifies the admin 'admin'" in site.ostraka(f"{as_node} init --output {token}")
    site.ostraka(f"{as_node} get key", Exit.REFUSED)
    site.ostraka(f"{as_node} --token-file {token} put key value")


def test_the_http_port_shows_names_only_with_a_client_certificate(site: Site, certs: Path) -> None:
    site.configure(1, f'{tls_settings(certs)}client_ca = "{certs}/client-ca.crt"\n')
    site.start(1)
    for command in "init --timeout 60", "health --wait 60s", "quota set patients/ 1MiB":
        site.ostraka(f"--ca {certs}/ca.crt --cert {certs}/shop.crt --key {certs}/shop.key {command}")

    trust = "--cacert", f"{certs}/ca.crt"
    own = "--cert", f"{certs}/shop.crt", "--key", f"{certs}/shop.key"
    assert site.http_status("9401/status.json", *trust) == "401"
    assert site.http_status("9401/status.json", *trust, *own) == "200"
    assert 'prefix="patients/"' in site.http("9401/metrics", *trust, *own)
    public = site.http("9401/metrics", *trust)
    assert 'prefix="hidden-' in public and "patients" not in public


def test_a_cluster_without_tls_upgrades_and_rolls_back_under_load(site: Site, last_release: Sequence[str]) -> None:
    site.configure(3, "require_tls = false\n")
    for number in 1, 2, 3:
        site.start(number, last_release)
    site.ostraka("init --timeout 60")
    site.ostraka("health --wait 60s")

    command = *site.inside, *KILL_WITH_PARENT, *last_release, sys.executable, "-c", WRITER, f"{HOST}:7401"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment()) as writer:
        assert writer.stdout is not None and writer.stdout.readline() == b"started\n"
        for number, release in (1, ()), (1, last_release), (1, ()), (2, ()), (3, ()):
            site.stop(number)
            site.start(number, release)
            site.ostraka("health --wait 60s")
        site.ostraka("upgrade --finish")
    assert writer.returncode == 0
