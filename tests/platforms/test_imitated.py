"""`ostraka dev` without what macOS lacks, used by the SDK and the commands without what Windows lacks."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from tests.e2e.member import KILL_WITH_PARENT, STOP_SECONDS_MAX, environment
from tests.platforms.imitation import MACOS, WINDOWS, imitating

pytestmark = [pytest.mark.e2e, pytest.mark.long]

CLI = ("-m", "ostraka")
type Python = Callable[..., subprocess.CompletedProcess[bytes]]


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("macos")
    options = ("--nodes=2", "--base-port=0", "--split-at=m", "--split-at=t", f"--data-dir={directory / 'data'}")
    variables = environment() | imitating(MACOS, directory / "site")
    command = [*KILL_WITH_PARENT, sys.executable, *CLI, "dev", *options]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stdout:
                assert "exited" not in line, (directory / "data" / line.split()[0] / "node.log").read_text()
                if line.startswith("ready: "):
                    yield line.split()[-1]
                    break
        finally:
            process.terminate()
            process.communicate(timeout=STOP_SECONDS_MAX)
        assert process.returncode == 0


@pytest.fixture
def windows(endpoint: str, tmp_path) -> Python:
    variables = environment() | imitating(WINDOWS, tmp_path / "site")
    variables |= {"OSTRAKA_ENDPOINTS": endpoint, "PYTHONIOENCODING": "cp1252"}

    def python(*arguments: str, code: int = 0, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        done = subprocess.run(
            [sys.executable, *arguments], env=variables, cwd=tmp_path, input=stdin, capture_output=True
        )
        assert done.returncode == code, done.stderr.decode()
        return done

    return python


def test_the_cluster_is_healthy_and_has_its_shards_when_it_reports_ready(windows: Python) -> None:
    assert windows(*CLI, "health").stdout == b"healthy: 2 of 2 nodes ready, 3 of 3 shards with a leader\n"
    members = json.loads(windows(*CLI, "members", "--json").stdout)["members"]
    assert [len(member["replicas"]) for member in members] == [4, 4]


def test_the_sdk_writes_and_locks(windows: Python, endpoint: str) -> None:
    program = """
import sys
from ostraka import Client
with Client(sys.argv[1]) as client, client.lock("job") as lock:
    client.put("sdk", "v", fence=lock)
    print(client.get("sdk").value.decode())
"""
    assert windows("-c", program, endpoint).stdout == b"v\n"


def test_lock_runs_a_command_and_returns_its_exit_code(windows: Python) -> None:
    assert windows(*CLI, "lock", "wrapped", "--", "sh", "-c", "echo held; exit 9", code=9).stdout == b"held\n"


def test_help_loads_every_command_and_those_for_nodes_explain_the_platform(windows: Python) -> None:
    assert b"transfer-leader" in windows(*CLI, "--help").stdout
    for command in ("dev", "serve"):
        assert b"only on Linux and macOS" in windows(*CLI, command, code=6).stderr


def test_arguments_are_not_expanded_and_tables_are_utf8(windows: Python) -> None:
    windows(*CLI, "put", "ключ", "s*")  # The pattern matches the directory `site`.
    assert windows(*CLI, "range", "--prefix", "ключ").stdout.decode().splitlines()[1].split()[:2] == ["ключ", "s*"]


def test_binary_data_survives_a_dump_a_paged_delete_and_a_load(windows: Python, tmp_path) -> None:
    value = b"\r\n\x1a\xff\n"
    windows(*CLI, "put", "binary", "-", stdin=value)
    windows(*CLI, "dump", "--prefix", "binary", "backup")
    assert not [name for name in os.listdir(tmp_path) if name.endswith(".partial")]
    assert windows(*CLI, "del", "--prefix", "binary", "--paged").stdout == b"1\n"
    windows(*CLI, "load", "backup")
    assert windows(*CLI, "get", "binary").stdout == value + b"\n"


def test_a_cache_starts_from_its_fallback_file(windows: Python, endpoint: str) -> None:
    program = """
import sys
from ostraka import Client
with Client(sys.argv[1]) as client:
    with client.cache(prefix="fallback/", start_in_background=True, fallback_file="settings.cache") as settings:
        print(settings["fallback/color"].decode())
"""
    windows(*CLI, "put", "fallback/color", "green")
    assert windows("-c", program, endpoint).stdout == b"green\n"

    with socket.socket() as unreachable:  # It is bound, but does not listen.
        unreachable.bind(("127.0.0.1", 0))
        assert windows("-c", program, f"127.0.0.1:{unreachable.getsockname()[1]}").stdout == b"green\n"
