"""A cluster's life, with the commands of deploy/README.md. Each step must keep what the earlier ones have established.

Each server is a directory and a loopback address. A plain process stands for systemd, and `cp` for `scp`.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from ostraka import Client
from ostraka.errors import PermissionDenied, Unauthenticated
from ostraka.v1.cluster_pb2 import Node
from tests.e2e.commands import OSTRAKA, SECONDS_MAX
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.e2e.polling import wait_until
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long]

GUIDE = (ROOT / "deploy" / "README.md").read_text().partition("\n## Servers\n")[2].partition("\n## ")[0]
_, CREATE, COPY, _, FORM, ADD_USERS, _ = re.findall(r"^```sh\n(.*?)^```$", GUIDE, re.DOTALL | re.MULTILINE)
EXPORT = FORM.partition("\n")[0]
SCP = 'scp() { local to=${!#}; to=${to#root@}; mkdir -p "${to%%:*}"; cp "${@:1:$#-1}" "${to%%:*}"; }'
TIMEOUT_S = 60


def documented(task: str) -> list[str]:
    """Return the code in the row of the guide's table that begins with this text."""
    (row,) = (line for line in GUIDE.splitlines() if line.lstrip("|[ ").startswith(task))
    return re.findall(r"`(.*?)`", row)


class Site:
    """The operator's machine and the servers. Server N has the node nN, and is called dbN in the guide."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self._network = f"127.{1 + os.getpid() // 250 % 250}.{os.getpid() % 250}"

    def host(self, number: int | str) -> str:
        return f"{self._network}.{number}"

    def shell(self, script: str, *, code: int = 0, has_admin: bool = True) -> str:
        """Run commands on the operator's machine, and return all their output."""
        lines = "\n".join([SCP, EXPORT if has_admin else "", script])
        done = subprocess.run(
            ["bash", "-euc", re.sub(r"\bdb(\d)", lambda name: self.host(name[1]), lines)],
            cwd=self.directory,
            env={**environment(), "PATH": f"{Path(OSTRAKA).parent}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def for_each(self, command: str, *numbers: int) -> None:
        """Run a command that the guide shows for n1, for these nodes."""
        self.shell("\n".join(re.sub(r"\b(n|db)1\b", rf"\g<1>{number}", command) for number in numbers))

    def start(self, number: int) -> None:
        server = self.directory / self.host(number)
        settings = (server / "node.toml").read_text().replace("/etc/ostraka", str(server))
        (server / "located.toml").write_text(settings.replace("/var/lib/ostraka", str(server / "data")))
        with (self.directory / f"n{number}.log").open("ab") as log:
            command = [*KILL_WITH_PARENT, OSTRAKA, "serve", "--config", str(server / "located.toml")]
            self.running[number] = subprocess.Popen(command, env=environment(), stderr=log)

    def install(self, *numbers: int) -> None:
        self.for_each(COPY, *numbers)
        for number in numbers:
            self.start(number)

    def kill(self, *numbers: int) -> None:
        for number in numbers:
            process = self.running.pop(number)
            process.kill()
            process.wait()

    def client(self, number: int, user: str, token: str | None = None) -> Client:
        certs = self.directory / "certs"
        files = {"ca": certs / "ca.crt", "cert": certs / f"{user}.crt", "key": certs / f"{user}.key"}
        return Client(self.host(number), token=token, timeout=TIMEOUT_S, **files)

    def token(self) -> str:
        return (self.directory / "certs" / "admin.token").read_text().strip()

    def is_admin(self, number: int, token: str) -> bool:
        with self.client(number, "shop", token) as client:
            try:
                client.access.policy()
            except Unauthenticated, PermissionDenied:
                return False
        return True

    def nodes(self, state: Node.State.ValueType = Node.ACTIVE) -> dict[str, Node]:
        with self.client(1, "admin") as client:
            return {node.node: node for node in client.nodes().nodes if node.state == state}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.kill(*site.running)


def test_every_step_keeps_what_the_earlier_ones_have_established(site: Site) -> None:
    leaked: list[str] = []
    zones: dict[str, str] = {}

    def check() -> None:
        site.shell("ostraka health --wait 1min")
        with site.client(1, "shop") as shop:
            assert shop.get("shop/order").text == "paid"
            with pytest.raises(PermissionDenied):
                shop.get("other")
        for number in site.running:
            assert site.is_admin(number, site.token())
            assert not any(site.is_admin(number, token) for token in leaked)
        names = (f"n{number}" for number in site.running)
        expected = {name: zones.get(name, "") for name in names}
        wait_until(lambda: {name: node.zone for name, node in site.nodes().items()} == expected, f"nodes: {expected}")

    # Install. Only nodes that serve other hosts turn access control on by default.
    site.shell(CREATE, has_admin=False)
    site.install(1, 2, 3)
    site.shell(FORM.replace("ostraka init", "ostraka init --access on") + ADD_USERS + "ostraka put shop/order paid")
    check()

    # Replace a leaked token.
    leaked.append(site.token())
    replace, copy = documented("Replace a leaked emergency token")
    site.shell(replace)
    site.for_each(copy, *site.running)
    wait_until(lambda: not any(site.is_admin(number, leaked[0]) for number in site.running), "the token is rejected")
    check()

    # Set a zone.
    setting = documented("Survive the loss of a rack")[0]
    zones["n2"] = "a"
    site.shell(f"echo '{setting}' >>certs/n2/node.toml; scp certs/n2/node.toml root@db2:/etc/ostraka/")
    site.kill(2)
    site.start(2)
    check()

    # Add a node, and replace n3 with another.
    add = documented("Add or replace a server")[0]
    for number, admit in (4, "ostraka node add n4"), (5, "ostraka node replace n3 n5"):
        site.shell(add.replace("4", str(number)))
        site.install(number)
        wait_until(lambda: any(not node.problem for node in site.nodes(Node.PENDING).values()), "a node is pending")
        site.shell(admit)
        if number == 5:
            site.kill(3)
            site.shell(documented("Remove a server")[-1])
        check()

    # Renew the certificates.
    renew, copy = documented("Renew the certificates")
    installed = site.directory / site.host(1) / "n1.crt"
    before = installed.read_bytes()
    site.shell(renew)
    site.for_each(copy, *site.running)
    assert installed.read_bytes() != before
    site.kill(2)
    site.start(2)
    check()

    # Lose everything, and restore. The server of n4 does not come back.
    site.shell("ostraka backup create shop.db")
    for number in list(site.running):
        site.kill(number)
        shutil.rmtree(site.directory / site.host(number))
    site.install(1, 2, 5)
    only_n4 = re.compile(r"add --without n4(?! --without)")
    wait_until(lambda: bool(only_n4.search(site.shell("ostraka restore shop.db", code=3))), "only n4 is missing")
    assert "keep n4 off" in site.shell(f"ostraka restore shop.db --without n4 --timeout {TIMEOUT_S}")
    check()
