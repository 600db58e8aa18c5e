"""A running node reports within 10 s what would keep it from starting again, and nothing that passes within 5 s."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ostraka_server.base.config import Config
from ostraka_server.base.values import Ballot
from ostraka_server.node import preflight
from ostraka_server.node.rechecks import FULL_INTERVAL_S, ConfigFile, Rechecks
from ostraka_server.replica.disk.directory.storage import FileStorage
from ostraka_server.replica.disk.log import AcceptorLog, LogConfig
from ostraka_server.replica.disk.store import Owner, Store
from tests.certificates import create_certs
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.node.disk import InlineRunner
from tests.server.base.config_flags import FLAGS
from tests.server.base.tls.renewals import renew

REPORTED_WITHIN_S = 9.0
"""The monitor needs another second to pass a problem on to the metrics and the event log."""


class Running:
    """The open files of a node, and its checks."""

    def __init__(self, directory: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> None:
        self.patch = monkeypatch.setattr
        self.certs = create_certs(directory / "certs", "n1")
        self.data = directory / "data"
        self.file = directory / "node.toml"
        files = {"ca": "ca.crt", "cert": "n1.crt", "key": "n1.key"}
        tls = "".join(f'{setting} = "{self.certs / name}"\n' for setting, name in files.items())
        self.file.write_text(f'data_dir = "{self.data}"\n[tls]\n{tls}')
        flags = {key: value for key, value in FLAGS.items() if key != "data_dir"}
        load = partial(Config.from_sources, self.file, {}, flags)

        self.storage = FileStorage(self.data)
        self.record = self.storage.record("dev", "n1", (0, 1), Random(0))
        self.log = AcceptorLog.open(self.storage.log(), b"n1", LogConfig(segment_bytes=256 << 10))
        self.store = Store.open(self.storage.store(1), Owner("dev", "n1", 1))
        self.checks = Rechecks(load(), ConfigFile(self.file, load), self.storage.files, InlineRunner(), clock)

    def write(self, slots: range) -> None:
        """Fill about one log segment for every five slots."""
        for slot in slots:
            self.log.accept(1, slot, Ballot(1, 1, 1), bytes(40_000))
            self.log.flush()

    def edit(self, old: str, new: str) -> None:
        self.file.write_text(self.file.read_text().replace(old, new))

    def deny(self, denied: Path) -> None:
        """Change the mode of a path. The result of `os.access` is patched too, because root would still have access."""
        access = os.access
        denied.chmod(denied.stat().st_mode | 0o001)
        self.patch(os, "access", lambda path, *more, **options: path != denied and access(path, *more, **options))

    def set_inodes(self, total: int, free: int) -> None:
        status = SimpleNamespace(f_files=total, f_favail=free, f_bavail=1 << 30, f_frsize=4096, f_flag=0)
        self.patch(os, "statvfs", lambda path: status)

    def close(self) -> None:
        self.store.close()
        self.log.close()
        self.record.close()


@asynccontextmanager
async def running(directory: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    with closing(Running(directory, clock, monkeypatch)) as node:
        task = asyncio.create_task(node.checks.run())
        await clock.sleep(2.1)  # The first round has just ended, so the next change waits longest.
        try:
            yield node
        finally:
            task.cancel()


FAULTS: list[tuple[Callable[[Running], object], str]] = [
    (lambda node: renew(node.certs, "no clientAuth"), "install a current certificate for both servers and clients"),
    (lambda node: renew(node.certs, "no host"), "clients would reject"),
    (lambda node: (node.certs / "n1.key").write_bytes((node.certs / "ca.key").read_bytes()), "is not the key of"),
    (lambda node: (node.certs / "ca.crt").unlink(), "ca.crt: No such file"),
    (lambda node: node.edit("[tls]", "[tsl]"), "its configuration is invalid"),
    (lambda node: node.file.unlink(), "its configuration is invalid"),
    (lambda node: node.edit("n1.crt", "n9.crt"), "n9.crt: No such file"),
    (lambda node: node.edit('/data"', '/other"'), "other holds no data"),
    (lambda node: node.deny(node.data), "cannot read and write"),
    (lambda node: node.deny(node.data / "group-1.db"), "cannot read and write"),
    (lambda node: node.set_inodes(1_000_000, 9_999), "fewer than 10,000 free inodes"),
    (lambda node: node.set_inodes(200, 63), "fewer than 64 free inodes"),
]


@pytest.mark.scaled
@pytest.mark.parametrize(("fault", "reason"), FAULTS, ids=[reason for _, reason in FAULTS])
@virtual_time
async def test_a_fault_is_a_warning_with_its_reason(clock, fault, reason, tmp_path, monkeypatch):
    async with running(tmp_path, clock, monkeypatch) as node:
        fault(node)
        node.storage.files.inspect()
        await clock.sleep(REPORTED_WITHIN_S)
        (found,) = node.checks.findings()
        assert (found.kind, found.warning) == ("would_not_restart", True)
        assert found.message.startswith("n1 would not start or reconnect, because") and reason in found.message


@pytest.mark.deep
@virtual_time
async def test_a_mismatched_pair_is_tolerated_briefly_and_its_warning_ends(clock, tmp_path, monkeypatch):
    async with running(tmp_path, clock, monkeypatch) as node:
        key = node.certs / "n1.key"
        correct = key.read_bytes()
        await clock.sleep(1.8)  # The next round sees the change immediately.
        key.write_bytes((node.certs / "ca.key").read_bytes())
        await clock.sleep(5.0)
        assert not list(node.checks.findings())
        await clock.sleep(1.0)
        assert list(node.checks.findings())

        key.write_bytes(correct)
        await clock.sleep(2.5)
        assert not list(node.checks.findings())


@pytest.mark.deep
@pytest.mark.parametrize("inodes", [(0, 0), (5000, -1), (200, 180)], ids=str)
@virtual_time
async def test_the_work_of_a_healthy_node_causes_no_warning_and_no_check(clock, inodes, tmp_path, monkeypatch):
    async with running(tmp_path, clock, monkeypatch) as node:
        restart_errors = Mock(wraps=preflight.restart_errors)
        monkeypatch.setattr(preflight, "restart_errors", restart_errors)
        node.set_inodes(*inodes)
        node.write(range(1, 20))
        node.log.truncate(1, 15)
        node.store.close()
        node.storage.store(1).remove()
        node.store = Store.open(node.storage.store(2), Owner("dev", "n1", 2))

        await clock.sleep(FULL_INTERVAL_S - 5)
        assert not list(node.checks.findings()) and not restart_errors.called
        await clock.sleep(10)
        assert not list(node.checks.findings()) and restart_errors.call_count == 1


@virtual_time
async def test_lost_files_cause_no_advice_to_replace_the_node_before_a_backup(clock, tmp_path, monkeypatch):
    async with running(tmp_path, clock, monkeypatch) as node:
        shutil.rmtree(node.data / "log")
        node.storage.files.inspect()
        await clock.sleep(REPORTED_WITHIN_S)
        assert not list(node.checks.findings())
