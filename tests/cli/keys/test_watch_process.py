"""Tests how `ostraka watch` treats the command of --exec, signals and the reader of its output."""

import base64
import json
import os
import signal
import subprocess
import sys

import pytest

from ostraka._protocol.values import Event, KeyValue
from ostraka_cli.common.exits import Exit
from tests.cli.keys import scripted_watch

LARGE = bytes(range(256)) * 4096
TWO = [Event("put", b"a", b"1", 2), Event("put", b"b", b"2", 3)]


@pytest.fixture
def start(tmp_path):
    started = []

    def start(events, *arguments: str) -> subprocess.Popen[bytes]:
        (tmp_path / "events").write_text(repr([(each[:4], each.prev and each.prev[:5]) for each in events]))
        command = [sys.executable, scripted_watch.__file__, "events", *arguments]
        environment = os.environ | {"OSTRAKA_EVENT_KEY": "inherited"}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "bufsize": 0}
        started.append(subprocess.Popen(command, cwd=tmp_path, env=environment, **pipes))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def check_end(process: subprocess.Popen[bytes], code: int, resumes_after: int) -> bytes:
    """Wait for the process without reading its output, check how it ended, and return its standard error."""
    assert process.wait(60) == code
    errors = process.stderr.read()
    assert errors.decode().endswith(f"To resume, use --after {scripted_watch.position(resumes_after)}\n")
    return errors


@pytest.mark.deep
def test_keys_and_values_reach_the_command_unchanged_and_only_as_data(start, tmp_path) -> None:
    shell_text = b"'\"; touch parsed; $(touch parsed) `touch parsed`\n\xff"
    events = [
        Event("put", shell_text, shell_text, 2),
        Event("put", b"zero\0byte", LARGE, 3),
        Event("delete", b"k", b"", 4, prev=KeyValue(b"k", LARGE, 1, 1, 1)),
    ]
    script = """mkdir $OSTRAKA_EVENT_REVISION && cd $OSTRAKA_EVENT_REVISION && cat > value
        printf %s "${OSTRAKA_EVENT_KEY-unset}" > key
        cat "${OSTRAKA_EVENT_PREV_FILE-/dev/null}" > prev
        echo $OSTRAKA_EVENT_KIND $OSTRAKA_EVENT_KEY_BASE64 $OSTRAKA_EVENT_POSITION"""
    process = start(events, "--limit", "3", "--prev", "--exec", script)
    check_end(process, Exit.OK, resumes_after=4)
    assert process.stdout.read().decode().splitlines() == [
        f"{each.kind} {base64.b64encode(each.key).decode()} {scripted_watch.position(each.revision)}" for each in events
    ]
    assert [[(tmp_path / number / name).read_bytes() for name in ("key", "value", "prev")] for number in "234"] == [
        [shell_text, shell_text, b""],
        [b"unset", LARGE, b""],
        [b"k", b"", LARGE],
    ]
    assert not list(tmp_path.rglob("parsed"))


@pytest.mark.deep
def test_a_command_need_not_read_its_input(start) -> None:
    check_end(start([Event("put", b"k", LARGE, 2)], "--limit", "1", "--exec", "true"), Exit.OK, resumes_after=2)


@pytest.mark.deep
@pytest.mark.parametrize(("failure", "code"), [("exit 9", 9), ("./missing", 127), ("kill -KILL $$", 137)])
def test_a_failed_command_stops_the_watch_before_its_event(start, failure, code) -> None:
    process = start(TWO, "--json", "--exec", f'[ "$OSTRAKA_EVENT_KEY" = a ] || {failure}')
    assert f"exited with code {code} for the put of b".encode() in check_end(process, code, resumes_after=2)
    assert json.loads(process.stdout.read())["key"] == "a"


@pytest.mark.deep
@pytest.mark.parametrize(("trap", "resumes_after"), [("", 1), ("trap 'exit 0' TERM;", 2)])
def test_sigterm_stops_the_command_with_its_children_and_then_the_watch(start, trap, resumes_after) -> None:
    process = start(TWO, "--exec", f"{trap} sleep 600 & echo started; wait")
    assert process.stdout.readline() == b"started\n"
    process.terminate()
    check_end(process, 128 + signal.SIGTERM, resumes_after)
    assert process.stdout.read() == b""  # This returns only when `sleep` has closed the pipe too.


@pytest.mark.scaled
@pytest.mark.parametrize("arguments", [(), ("--json", "--exec", "true")])
def test_each_event_is_flushed_and_ctrl_c_prints_the_position(start, arguments) -> None:
    process = start(TWO[:1], *arguments)
    assert b"put" in process.stdout.readline()
    process.send_signal(signal.SIGINT)
    assert check_end(process, -signal.SIGINT, resumes_after=2).count(b"\n") == 1


@pytest.mark.deep
def test_a_stalled_reader_does_not_block_a_signal(start) -> None:
    process = start([TWO[0], Event("put", b"b", LARGE, 3)])
    assert process.stdout.readline() + process.stdout.read(1) == b"put\ta\t1\np"
    process.terminate()
    check_end(process, 128 + signal.SIGTERM, resumes_after=2)


@pytest.mark.deep
@pytest.mark.parametrize("later", [[], [Event("put", b"b", LARGE, 3)]], ids=["waiting", "writing"])
def test_a_closed_pipe_ends_the_watch(start, later) -> None:
    process = start([TWO[0], *later])
    assert process.stdout.readline() == b"put\ta\t1\n"
    process.stdout.close()
    assert check_end(process, Exit.BROKEN_PIPE, resumes_after=2).count(b"\n") == 1
