"""Fixtures of `make interop`, which runs independent gRPC clients and programs written for etcd against Ostraka.

The checks are in files named check_*.py, so pytest collects them only with `-o python_files='check_*.py'`. The checks
share their clusters, and each uses keys of its own.
"""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from ostraka import Client
from ostraka.testing._devcluster.ports import find_free
from tests import certificates
from tests.e2e.commands import OSTRAKA
from tests.e2e.member import environment
from tests.interop.programs import SECONDS_MAX, Programs, until
from tests.interop.store import SecuredStore, Store, running_store
from tests.processes import in_background

LOG_LINES = 40
RECONNECTING = "addrConn.createTransport failed"
"""kube-apiserver logs this for each of its many connections while a node is down."""


@pytest.fixture(scope="session")
def installed() -> Path:
    return Path(subprocess.check_output([Path(__file__).with_name("install")], text=True).strip())


@pytest.fixture(scope="session")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture(scope="session")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredStore]:
    directory = certificates.create_certs(
        tmp_path_factory.mktemp("secured"), "n1", clients=("admin", "kubernetes", "patroni")
    )
    ports = ("client", "replica", "http", "etcd")
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip(ports, find_free(len(ports)), strict=True)}
    command = [
        *(OSTRAKA, "serve", "--cluster=secured", "--node=n1", "--data-dir=data"),
        f"--members=n1={addresses['replica']}/{addresses['client']}",
        *(f"--listen-{name}={address}" for name, address in addresses.items()),
        *("--tls-ca=ca.crt", "--tls-cert=n1.crt", "--tls-key=n1.key", "--tls-client-ca=client-ca.crt"),
    ]
    tls = {"ca": directory / "ca.crt", "cert": directory / "admin.crt", "key": directory / "admin.key"}
    with (
        in_background(command, directory / "node.log", environment(), directory),
        Client(addresses["client"], timeout=SECONDS_MAX, **tls) as admin,
    ):
        admin.init_cluster()
        until(lambda: admin.enable_etcd().enabled, "the node has started and enabled the etcd API")
        admin.access.grant("admins", "admin")
        admin.access.add_user("admin", roles="admins", certificates="admin")
        admin.access.set_mode("on")
        yield SecuredStore(addresses["client"], addresses["etcd"], directory, admin.access)


@pytest.fixture
def programs(installed: Path) -> Iterator[Programs]:
    """The programs of one check. pytest shows the ends of their logs if the check fails."""
    # Other users cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory(prefix="ostraka-interop-") as directory:
        # Closing the input of a program that has crashed fails, and its log then has the reason.
        with suppress(BrokenPipeError), ExitStack() as cleanup:
            yield Programs(installed, Path(directory), cleanup)
        for log in sorted(Path(directory).glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            relevant = [line for line in lines if RECONNECTING not in line]
            print(f"--- {log.name}", *relevant[-LOG_LINES:], sep="\n")  # noqa: T201
