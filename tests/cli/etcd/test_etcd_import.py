"""The options, output and exit codes of `etcd import`. The simulator tests the import itself."""

import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from ostraka._util.clock import BootClock
from ostraka_cli.etcd import check, command, connection, importer
from tests.cli.fakes import Runner


@pytest.fixture
def import_etcd(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    monkeypatch.setattr(command, "core_of", lambda client: SimpleNamespace(clock=BootClock()))
    monkeypatch.setattr(command, "Etcd", Mock())
    monkeypatch.setattr(command, "import_etcd", mock := AsyncMock(return_value=importer.Imported(2, 1, 7, 1_000_007)))
    return mock


def test_endpoints_and_credentials(ostraka: Runner, import_etcd: AsyncMock, tmp_path: Path) -> None:
    (file := tmp_path / "password").write_text(" secret \n")
    outcome = ostraka("etcd", "import", "http://a,b:1", "--etcd-user=root", f"--etcd-password-file={file}", "--json")
    assert json.loads(outcome.out) == {"keys": 2, "leases": 1, "source_revision": 7, "revision": 1_000_007}
    assert command.Etcd.call_args.args[1:3] == (["a:2379", "b:1"], ("root", " secret "))


def test_a_malformed_password_file_is_named(ostraka: Runner, import_etcd: AsyncMock, tmp_path: Path) -> None:
    (file := tmp_path / "password").write_bytes("gr\xfcn".encode("latin-1"))
    outcome = ostraka("etcd", "import", "a", "--etcd-user=root", f"--etcd-password-file={file}")
    assert f"cannot read the password file {file}: ".encode() in outcome.err
    assert b"UTF-8" in outcome.err


@pytest.mark.parametrize(
    "arguments",
    [
        "",
        "--check",
        "--check --abandon",
        "a --abandon",
        "a --etcd-user=root",
        "a --etcd-cert=x",
        "a --etcd-ca=missing",
        "http://a --etcd-ca=x",
    ],
)
def test_usage_errors(ostraka: Runner, import_etcd: AsyncMock, arguments: str) -> None:
    assert ostraka("etcd", "import", *arguments.split()).code == 2
    import_etcd.assert_not_called()


@pytest.mark.parametrize(
    ("error", "code", "advice"),
    [
        (connection.SourceUnavailable, 3, b"No data was changed"),
        (connection.SourceError, 4, b"No data was changed"),
        (importer.ImportRejected, 4, b"No data was changed"),
        (importer.ImportIncomplete, 5, b"--abandon"),
    ],
)
def test_exit_codes(ostraka: Runner, import_etcd: AsyncMock, error: type[Exception], code: int, advice: bytes) -> None:
    import_etcd.side_effect = error("the cause")
    outcome = ostraka("etcd", "import", "a")
    assert (outcome.code, outcome.out) == (code, b"") and b"the cause" in outcome.err and advice in outcome.err


@pytest.mark.parametrize("abandoned", [False, True])
def test_abandoning(ostraka: Runner, monkeypatch: pytest.MonkeyPatch, abandoned: bool) -> None:
    monkeypatch.setattr(command, "abandon_import", AsyncMock(return_value=abandoned))
    assert json.loads(ostraka("etcd", "import", "--abandon", "--json").out) == {"abandoned": abandoned}


@pytest.mark.parametrize(("obstacles", "code"), [([], 0), (["one", "two"], 4)])
def test_checking(
    ostraka: Runner, import_etcd: AsyncMock, monkeypatch: pytest.MonkeyPatch, obstacles: list[str], code: int
) -> None:
    monkeypatch.setattr(command, "check_import", AsyncMock(return_value=check.Checked(2, 1, 50, 180, True, obstacles)))

    outcome = ostraka("etcd", "import", "--check", "a")

    assert outcome.code == code and b"about 3 min" in outcome.out and outcome.out.count(b"obstacle: ") == len(obstacles)
    assert json.loads(ostraka("etcd", "import", "--check", "a", "--json").out)["obstacles"] == obstacles
    import_etcd.assert_not_called()
