"""`ostraka dev` rejects ports that are in use, because it would otherwise probe another program as its own node."""

import os
import socket
from pathlib import Path

import pytest

from ostraka.testing._devcluster.plan import plan
from ostraka.testing._devcluster.ports import in_use, listeners, reserved
from ostraka_cli.common.exits import Exit
from tests.cli.fakes import Runner


@pytest.mark.deep
def test_a_port_in_use_is_reported_with_its_program_and_the_remedy(ostraka: Runner, tmp_path: Path) -> None:
    (free,) = plan(1, tmp_path, 0)
    with socket.create_server(("127.0.0.1", free.client_port)):
        assert in_use(free.ports) == [free.client_port]
        assert any(f"process {os.getpid()}: " in program for program in listeners([free.client_port]))
        outcome = ostraka(
            "dev", "--data-dir", str(tmp_path / "d"), "--nodes", "1", "--base-port", str(free.client_port - 1)
        )
    assert outcome.code == Exit.REFUSED
    error = outcome.err.decode()
    assert str(free.client_port) in error and f"\n  process {os.getpid()}: " in error
    assert "--base-port 0 to pick free ports" in error
    assert outcome.out == b""
    assert not (tmp_path / "d" / "n1").exists()
    assert in_use(free.ports) == []


def test_programs_that_cannot_be_inspected_are_omitted(tmp_path: Path) -> None:
    (tmp_path / "net").mkdir()
    (tmp_path / "1").mkdir()
    assert listeners([7401], tmp_path) == []


@pytest.mark.deep
@pytest.mark.parametrize("text", ["~/d", "~/d/"])
def test_the_data_directory_may_begin_with_a_tilde(
    ostraka: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (free,) = plan(1, tmp_path, 0)
    with socket.create_server(("127.0.0.1", free.client_port)):
        outcome = ostraka("dev", f"--data-dir={text}", "--nodes", "1", "--base-port", str(free.client_port - 1))
    assert f"cannot start a cluster in {tmp_path}/home/d: port".encode() in outcome.err
    assert [each.name for each in tmp_path.iterdir()] == ["home"]


@pytest.mark.parametrize(
    ("ephemeral", "expected"),
    [
        ("32768\t60999\n", range(10_000, 32_768)),
        ("", range(10_000, 32_768)),
        ("10240 65535", range(10_000, 10_240)),
        ("1024 65000", range(65_001, 65_536)),
        ("1024 4999", range(10_000, 65_536)),
        ("1024 65535", range(10_001, 65_536, 2)),
        ("1025 65535", range(10_000, 65_536, 2)),
        ("10001 65535", range(10_000, 65_536, 2)),
    ],
)
def test_free_ports_avoid_those_of_outgoing_connections_with_any_ephemeral_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ephemeral: str, expected: range
) -> None:
    (tmp_path / "range").write_text(ephemeral)
    monkeypatch.setattr("ostraka.testing._devcluster.ports._EPHEMERAL_FILE", tmp_path / "range")

    with reserved(45) as ports:
        assert len(set(ports)) == 45 and all(port in expected for port in ports)
