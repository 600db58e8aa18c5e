"""The targets of `dump`: files, which are replaced atomically, and pipes, devices and links."""

import errno
import os
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from ostraka_cli.common.formats.records import encode_record
from ostraka_cli.common.output.files import opened
from tests.cli.fakes import Runner

DUMPED = encode_record(b"k", b"v")


@pytest.fixture
def filled(ostraka: Runner) -> Runner:
    ostraka("put", "k", "v")
    return ostraka


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_pipe_is_written_to_and_not_replaced(filled: Runner, tmp_path: Path) -> None:
    pipe, got = tmp_path / "pipe", []
    os.mkfifo(pipe)
    reader = threading.Thread(target=lambda: got.append(pipe.read_bytes()))
    reader.start()
    assert filled("dump", str(pipe)).code == 0
    reader.join()
    assert got == [DUMPED]
    assert stat.S_ISFIFO(pipe.stat().st_mode)
    assert os.listdir(tmp_path) == ["pipe"]


def test_a_terminal_is_written_to_and_not_replaced(filled: Runner) -> None:
    ours, theirs = os.openpty()
    name = os.ttyname(theirs)
    assert filled("dump", name).code == 0
    assert os.read(ours, 100) == DUMPED.replace(b"\n", b"\r\n")
    assert stat.S_ISCHR(os.stat(name).st_mode)
    os.close(ours)
    os.close(theirs)


def test_a_descriptor_from_the_shell_is_appended_to(filled: Runner, tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"before\n")
    with log.open("ab") as out:
        assert filled("dump", f"/dev/fd/{out.fileno()}").code == 0
    assert log.read_bytes() == b"before\n" + DUMPED


def test_symbolic_links_are_followed_and_kept(filled: Runner, tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    link, dangling = tmp_path / "link", tmp_path / "dangling"
    (tmp_path / "there" / "real").write_bytes(b'{"key":"yesterday","value":""}\n')
    link.symlink_to("there/real")
    dangling.symlink_to("there/new")
    assert filled("dump", str(link)).code == filled("dump", str(dangling)).code == 0
    assert link.is_symlink() and dangling.is_symlink()
    assert {path.name: path.read_bytes() for path in (tmp_path / "there").iterdir()} == {"real": DUMPED, "new": DUMPED}


def test_a_file_keeps_its_mode_and_only_the_owner_can_read_a_new_one(filled: Runner, tmp_path: Path) -> None:
    shared, new = tmp_path / "shared", tmp_path / "new"
    shared.touch()
    shared.chmod(0o640)
    assert filled("dump", str(shared)).code == filled("dump", str(new)).code == 0
    assert (mode(shared), mode(new)) == (0o640, 0o600)


def test_concurrent_writers_leave_a_complete_file(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    with opened(file) as slow:
        slow.write(b"the first begins ")
        with opened(file) as quick:
            quick.write(b"the second, whole")
        assert file.read_bytes() == b"the second, whole"
        slow.write(b"and ends")
    assert file.read_bytes() == b"the first begins and ends"
    assert os.listdir(tmp_path) == ["backup"]


def test_the_partial_file_of_a_killed_dump_is_reused(filled: Runner, tmp_path: Path) -> None:
    (tmp_path / "backup.partial").write_bytes(b"half a dump, which is longer than the whole one will be")
    assert filled("dump", str(tmp_path / "backup")).code == 0
    assert sorted(os.listdir(tmp_path)) == ["backup", "backup.token-floor"]
    assert (tmp_path / "backup").read_bytes() == DUMPED


@pytest.mark.deep
@pytest.mark.parametrize("where", ["/dev/full", "-"])
def test_a_full_disk_is_reported_instead_of_success(where: str) -> None:
    script = (
        "import sys; from ostraka_cli.app import run; from ostraka_cli.common.session import Session;"
        "from tests.cli.fakes import FakeClient; from ostraka._protocol.values import KeyValue;"
        "rows = {b'k': KeyValue(b'k', b'v', 2, 2, 1)};"
        f"sys.exit(run(['dump', {where!r}], Session(connect=lambda *_: FakeClient(rows))))"
    )
    with open("/dev/full", "wb") as full:
        done = subprocess.run([sys.executable, "-c", script], stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == 2
    assert done.stderr.startswith(b"Error: ") and b"No space left on device" in done.stderr
    assert b"record" not in done.stderr


def test_the_error_for_a_file_that_cannot_be_replaced_suggests_a_redirect(
    filled: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def busy(self: Path, target: Path) -> None:
        # This happens to a file that is mounted into a container.
        raise OSError(errno.EBUSY, "Device or resource busy")

    monkeypatch.setattr(Path, "replace", busy)
    outcome = filled("dump", str(tmp_path / "mounted"))
    assert outcome.code == 2
    assert f"copy the result to {tmp_path}/mounted".encode() in outcome.err
    assert os.listdir(tmp_path) == []
