"""A misconfigured node exits with the problem and its remedy, and the other nodes keep serving."""

import asyncio
import re
import shutil
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ostraka.testing._devcluster.ports import HOST
from tests.e2e.commands import run
from tests.e2e.harness import Cluster, configured
from tests.e2e.member import Member
from tests.e2e.workloads.background_load import undisturbed

pytestmark = [pytest.mark.e2e, pytest.mark.long]

FAILED, USAGE, REFUSED = 1, 2, 4


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A ready cluster whose node n3 has been stopped."""

    async def without_n3(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await cluster.until_ready(client)
            await client.put("before", "the stop")
            _stop(cluster["n3"])

    with configured(tmp_path_factory.mktemp("majority") / "cluster") as cluster:
        cluster.start()
        asyncio.run(without_n3(cluster))
        yield cluster


@pytest.fixture
def n3(cluster: Cluster) -> Member:
    return cluster["n3"]


def _with(member: Member, to: Path, **settings: str) -> Path:
    """Write a copy of a member's configuration in which these settings are changed or added."""
    text = member.node.config_file.read_text()
    for key, value in settings.items():
        text = re.sub(rf"^{key} = .*\n", "", text, flags=re.MULTILINE)
        literal = value if value == "false" else f'"{value}"'
        text = f"{key} = {literal}\n{text}"
    to.write_text(text)
    return to


def _stop(member: Member) -> None:
    member.signal(signal.SIGTERM)
    assert member.wait() == 0


def _startup_error(cluster: Cluster, config: Path, keep: Path, code: int) -> str:
    """Start a node that must refuse to run, and return its error message. Callers use the other nodes meanwhile."""

    async def start() -> str:
        async with undisturbed(cluster, keep):
            result = await asyncio.to_thread(run, sys.executable, "-m", "ostraka_server", "--config", str(config))
        assert result.returncode == code, result.stderr
        assert "Traceback" not in result.stderr
        *_, last_line = result.stderr.splitlines()
        assert last_line.startswith("ostraka: ")
        return last_line

    return asyncio.run(start())


def test_an_unknown_key(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    config = _with(n3, tmp_path / "node.toml", lisen_http="127.0.0.1:0")
    error = _startup_error(cluster, config, tmp_path, USAGE)
    assert f"{config}: unknown key lisen_http; did you mean listen_http?" in error


@pytest.mark.parametrize("kind", ["client", "replica", "http"])
def test_a_port_in_use(cluster: Cluster, n3: Member, tmp_path: Path, kind: str) -> None:
    port = getattr(n3.node, f"{kind}_port")
    with closing(socket.create_server((HOST, port))):
        error = _startup_error(cluster, n3.node.config_file, tmp_path, FAILED)
    assert re.search(rf"cannot listen.* on {HOST}:{port}.*in use.*stop what uses it, or set listen_{kind}",
                     error, re.IGNORECASE)  # fmt: skip


@pytest.mark.parametrize("kind", ["client", "replica", "http"])
def test_an_address_that_may_still_appear_is_not_a_final_error(cluster, n3, tmp_path, kind):
    advertised = {f"advertise_{each}": f"{HOST}:{getattr(n3.node, f'{each}_port')}" for each in ("client", "replica")}
    config = _with(
        n3, tmp_path / "node.toml", **advertised, require_tls="false", **{f"listen_{kind}": "192.0.2.1:7401"}
    )
    error = _startup_error(cluster, config, tmp_path, FAILED)
    assert re.search(rf"192.0.2.1:7401, because it is not an address of this machine.*set listen_{kind}", error)


def test_a_certificate_that_has_not_arrived_yet(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    files = {f"tls.{name}": str(tmp_path / name) for name in ("ca", "cert", "key")}
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", **files), tmp_path, FAILED)
    assert f"cannot read {tmp_path / 'ca'}: No such file" in error


def test_the_directory_of_another_node(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    copy = shutil.copytree(cluster["n2"].node.directory / "data", tmp_path / "copy")
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", data_dir=str(copy)), tmp_path, REFUSED)
    assert f"{copy} belongs to node 'n2' of cluster 'e2e', not to node 'n3' of cluster 'e2e': correct the" in error


def test_the_directory_of_another_cluster(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", cluster="other"), tmp_path, REFUSED)
    assert "belongs to node 'n3' of cluster 'e2e', not to node 'n3' of cluster 'other': correct the" in error


def test_a_directory_in_use(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    used = cluster["n2"].node.directory / "data"
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", data_dir=str(used)), tmp_path, FAILED)
    assert f"{used} is in use by another process: stop that node, or give this node a different data_dir" in error


def test_a_directory_with_unrelated_files(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    other = tmp_path / "photos"
    other.mkdir()
    (other / "cat.jpg").touch()
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", data_dir=str(other)), tmp_path, FAILED)
    assert f"{other} contains cat.jpg but no identity.json" in error
    assert "Set data_dir to an empty directory" in error


def test_a_missing_log(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    copy = shutil.copytree(n3.node.directory / "data", tmp_path / "copy")
    shutil.rmtree(copy / "log")
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", data_dir=str(copy)), tmp_path, FAILED)
    assert "the acceptor log is missing" in error


def test_an_old_copy_of_its_directory(cluster: Cluster, n3: Member, tmp_path: Path) -> None:
    """The node ran again after the copy was made, so the copy lacks its later promises."""

    async def advance_past_the_copy() -> None:
        async with cluster.client() as client:
            n3.start()
            await cluster.until_ready(client)
            _stop(cluster["n2"])  # Every write now needs n3, so n1 sees n3 advance.
            await client.put("after the copy", "value")
            cluster["n2"].start()
            await cluster.until_ready(client)
            _stop(n3)

    copy = shutil.copytree(n3.node.directory / "data", tmp_path / "copy")
    asyncio.run(advance_past_the_copy())
    error = _startup_error(cluster, _with(n3, tmp_path / "node.toml", data_dir=str(copy)), tmp_path, REFUSED)
    assert f"{copy} is an old copy" in error
    assert "Replace the entire directory with the newest one" in error


def test_the_node_still_starts_with_its_original_configuration(cluster: Cluster, n3: Member) -> None:
    async def start() -> None:
        async with cluster.client() as client:
            n3.start()
            await cluster.until_ready(client)
            found = await client.get("before")
            assert found is not None
            assert found.value == b"the stop"

    asyncio.run(start())
