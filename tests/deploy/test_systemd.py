"""Sets up servers as deploy/README.md describes. The unit must start nodes and grant them minimal privileges."""

import asyncio
import os
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from string import Template

import pytest

from tests.deploy import systemd
from tests.deploy.cluster import Node, serving
from tests.deploy.container import Container, Mount
from tests.deploy.hosts import Host, network
from tests.deploy.image import PATH, installer
from tests.e2e.commands import output
from tests.e2e.harness import tool, until
from tests.e2e.tools.packages import export
from tests.repo.sources import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.first]

UNITS = [f"/etc/systemd/system/{path.name}" for path in sorted(systemd.FILE.parent.iterdir())]
EXPOSURE_MAX = 1.1
"""The highest acceptable score from `systemd-analyze security`, whose scale ends at 10."""
SERVERS = {"n1": "db1", "n2": "db2", "n3": "db3"}
CLIENT = {
    "PATH": f"/opt/ostraka/bin:{PATH}",
    "OSTRAKA_ENDPOINTS": "db1",
    "OSTRAKA_CA": "/checkout/certs/ca.crt",
    "OSTRAKA_CERT": "/checkout/certs/shop.crt",
    "OSTRAKA_KEY": "/checkout/certs/shop.key",
}


@dataclass(frozen=True, slots=True)
class Server:
    """The state that all servers share after the installation steps."""

    layer: Path
    checkout: Mount
    user: str
    copy: str
    """The command that copies the files of n1 to db1."""
    start: str
    validate: str
    form: str
    """The step that sets up the operator's shell, forms the cluster and checks it."""
    add_users: str


@pytest.mark.parametrize("unit", [systemd.FILE, systemd.BACKUP, systemd.FOLLOW], ids=lambda unit: unit.name)
def test_a_service_has_a_low_exposure_score(unit: Path) -> None:
    report = output(tool("systemd-analyze"), "security", "--offline=true", "--no-pager", str(unit))
    exposure = re.search(r"Overall exposure level for \S+: ([\d.]+)", report)
    assert exposure
    assert float(exposure[1]) <= EXPOSURE_MAX


def test_the_continuous_backup_does_not_start_with_a_backup_file() -> None:
    check = shlex.split(systemd.setting("ExecStartPre", systemd.FOLLOW).replace("$$", "$"))
    subprocess.run(check, env={}, check=True)
    result = subprocess.run(check, env={"BACKUP_FILE": "/mnt/shop.db"}, capture_output=True, text=True, check=False)
    assert result.returncode == 2 and "BACKUP_DIRECTORY" in result.stderr


def test_at_most_ten_commands_follow_the_installation() -> None:
    _, *steps, _ = _documented_commands("Servers")
    assert len("".join(steps).splitlines()) <= 10


def test_servers_form_a_cluster_and_make_no_forbidden_system_call(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can set up a server: run it as root")
    server = _set_up(tmp_path)
    _verify(server)
    trace = tmp_path / "trace"
    trace.touch()
    trace.chmod(0o666)
    start = shlex.split(systemd.setting("ExecStart"))
    with network(tmp_path, *([host] for host in SERVERS.values())) as hosts:
        client = Container(server.layer, CLIENT, mounts=[server.checkout], host=hosts[0])
        nodes = [
            Node(_machine(server, tmp_path, name, host), start, client, _ready(host.name))
            for name, host in zip(SERVERS, hosts, strict=True)
        ]
        nodes[0] = replace(nodes[0], start=[*systemd.tracing(), *start])
        admin = {name: value.replace("/shop.", "/admin.") for name, value in CLIENT.items()}
        with serving(nodes, replace(client, environment=admin), f"cd /checkout; {server.form}"):
            assert client.run("ostraka", "get", "shop/greeting").returncode == 4, "the application has no user yet"
            added = client.run("sh", "-euc", f"cd /checkout; {server.form}{server.add_users}")
            assert (added.returncode, added.stderr) == (0, "")
            assert "warning" not in added.stdout
            client.output("ostraka", "put", "shop/greeting", "hello")
            assert "shop" in client.run("ostraka", "get", "greeting").stderr
            client.output(*_ready(hosts[2].name))
            own_files = ("--ca=/etc/ostraka/ca.crt", "--cert=/etc/ostraka/n1.crt", "--key=/etc/ostraka/n1.key")
            emergency = ("/opt/ostraka/bin/ostraka", *own_files, "--token-file=/etc/ostraka/admin.token")
            assert "backup" in nodes[0].container.output(*emergency, "--endpoints=db1", "user", "list")
            assert "denied" not in nodes[0].container.output(*emergency, "--endpoints=db1", "status")
            _back_up(server, tmp_path / "backup", hosts[1])
            _follow(server, tmp_path / "follow", hosts[1], client)
    assert systemd.without_probes(systemd.forbidden_calls(trace.read_text())) == []


@pytest.mark.parametrize(
    "call",
    [
        "setpriority(PRIO_PROCESS, 0, 1) = 0",
        "socket(AF_PACKET, SOCK_RAW, 768) = 3",
        "mmap(NULL, 4096, PROT_READ|PROT_WRITE|PROT_EXEC, MAP_PRIVATE|MAP_ANONYMOUS, -1, 0) = 0x7f0000000000",
        "mprotect(0x7f0000000000, 4096, PROT_READ|PROT_EXEC <unfinished ...>",
    ],
)
def test_a_forbidden_system_call_is_detected(call: str) -> None:
    allowed = "8 socket(AF_INET, SOCK_STREAM, IPPROTO_IP) = 4"
    assert systemd.forbidden_calls(f"{allowed}\n7 {call}\n") == [f"7 {call}"]


@pytest.mark.long
def test_the_calls_through_ctypes_work_if_writable_code_is_denied(tmp_path: Path) -> None:
    program = "from ostraka_server.base.file_system import _statx, memory_file; assert _statx and memory_file('x')"
    denying = (tool("strace"), "-o", str(tmp_path / "trace"), "-e", "trace=mmap")
    output(sys.executable, "-c", program)  # Compiling the modules would change the number of calls.
    output(*denying, sys.executable, "-c", program)
    calls = (tmp_path / "trace").read_text().splitlines()
    for number in (number for number, call in enumerate(calls, 1) if systemd.LIBFFI_PROBE in call):
        output(*denying, "-e", f"inject=mmap:error=EPERM:when={number}", sys.executable, "-c", program)
        assert f"{systemd.LIBFFI_PROBE} = -1 EPERM" in (tmp_path / "trace").read_text()


def _set_up(directory: Path) -> Server:
    """Set up a server with the commands in deploy/README.md."""
    install, certs, copy, start, form, add_users, validate = _documented_commands("Servers")
    install_backup, *_ = _documented_commands("Backups with systemd")
    layer = directory / "layer"
    layer.mkdir()
    layer.chmod(0o755)
    checkout = Mount("/checkout", export(directory / "checkout"))
    machine = installer(layer, {"PATH": PATH}, checkout)
    machine.output("sh", "-euc", f"cd /checkout; {install}{certs}{install_backup}")
    return Server(layer, checkout, _user(layer, systemd.FILE), copy, start, validate, form, add_users)


def _documented_commands(heading: str) -> list[str]:
    section = (ROOT / "deploy" / "README.md").read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def _user(layer: Path, unit: Path) -> str:
    """Return the user and group IDs with which a unit runs."""
    users = (layer / "etc" / "passwd").read_text()
    found = re.search(rf"^{systemd.setting('User', unit)}:x:(\d+:\d+):", users, re.MULTILINE)
    assert found
    return found[1]


def _backup_host(server: Server, unit: Path, directory: Path, host: Host) -> tuple[Container, list[str]]:
    """Return the environment of a backup unit, whose state is in `directory`/state, and its traced command."""
    for name in ("SystemCallFilter", "RestrictAddressFamilies"):  # The trace is checked against the node's unit.
        assert systemd.setting(name, unit) == systemd.setting(name)
    user, state, trace = _user(server.layer, unit), directory / "state", directory / "trace"
    state.mkdir(mode=0o700, parents=True)
    trace.touch()
    for path in (state, trace):
        os.chown(path, *map(int, user.split(":")))

    variables = dict(each.split("=") for each in systemd.setting("Environment", unit).split())
    command = shlex.split(Template(systemd.setting("ExecStart", unit)).substitute(variables))
    mounts = [Mount(f"/var/lib/{systemd.setting('StateDirectory', unit)}", state), Mount("/tmp")]
    machine = Container(server.layer, variables, user, [*mounts, Mount(systemd.TRACE, trace)], host)
    return machine, [*systemd.tracing(), *command]


def _back_up(server: Server, directory: Path, host: Host) -> None:
    """Run the backup unit's command, and check its result and its system calls."""
    machine, command = _backup_host(server, systemd.BACKUP, directory, host)
    machine.output(*command)
    (backup,) = (directory / "state").glob("*.db")
    path = f"{machine.mounts[0].target}/{backup.name}"
    assert "hello" in machine.output("ostraka", "backup", "query", path, "select * from kv_text")
    assert systemd.without_probes(systemd.forbidden_calls((directory / "trace").read_text())) == []


def _follow(server: Server, directory: Path, host: Host, client: Container) -> None:
    """Start the continuous backup twice. It must create a file, continue it, and leave a damaged file alone."""
    machine, command = _backup_host(server, systemd.FOLLOW, directory, host)
    command += ["--interval", "1s"]
    backups = machine.environment["BACKUP_DIRECTORY"]
    query = ("/opt/ostraka/bin/ostraka", "backup", "query", backups, "select value from versions")

    async def has_saved(value: str) -> bool:
        return value in machine.run(*query).stdout

    # The first value can be in the initial backup. Each later one needs an update.
    for values in (("initial", "updated"), ("restarted",)):
        with machine.running(*command) as process:
            for value in values:
                client.output("ostraka", "put", "shop/followed", value)
                asyncio.run(until(partial(has_saved, value), f"the backup has the value {value}"))
            process.terminate()
            assert process.wait() == 0
    assert "initial" in machine.output(*query)
    assert systemd.without_probes(systemd.forbidden_calls((directory / "trace").read_text())) == []

    (file,) = (directory / "state").glob("*.db")
    file.write_text("damaged")
    with machine.running(*command):
        asyncio.run(until(partial(has_saved, "restarted"), "a new file follows the damaged one"))
    assert file.read_text() == "damaged"


def _verify(server: Server) -> None:
    """Raise AssertionError if systemd rejects the installed units."""
    machine = Container(server.layer, {"PATH": PATH}, mounts=[Mount("/tmp")])
    result = machine.run(tool("systemd-analyze"), "verify", *UNITS)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def _ready(host: str) -> list[str]:
    return ["curl", "--cacert", CLIENT["OSTRAKA_CA"], "--fail", "--silent", f"https://{host}:9401/readyz"]


def _machine(server: Server, directory: Path, name: str, host: Host) -> Container:
    """Run the configuration steps for one node, and return its server."""
    etc, state = directory / name / "etc", directory / name / "state"
    etc.mkdir(parents=True)
    state.mkdir(mode=0o700)
    os.chown(state, *map(int, server.user.split(":")))
    mounts = [server.checkout, Mount("/etc/ostraka", etc)]
    configuring = Container(server.layer, {"PATH": PATH}, mounts=mounts, builds=True)
    # There is no SSH server, and no running systemd.
    stand_ins = f'scp() {{ cp $(echo "$@" | sed s/root@{host.name}://); }}; systemctl() {{ :; }}'
    copy = server.copy.replace("n1", name).replace("db1", host.name)
    configuring.output("sh", "-euc", f"cd /checkout; {stand_ins}; {copy}{server.start}")
    assert "is valid" in configuring.output("sh", "-euc", server.validate)
    mounts = [
        Mount("/etc/ostraka", etc, writable=False),
        Mount(f"/var/lib/{systemd.setting('StateDirectory')}", state),
        Mount("/tmp"),
        Mount(systemd.TRACE, directory / "trace"),
    ]
    return Container(server.layer, {"PATH": PATH}, server.user, mounts, host)
