"""Global options, exit codes, and the help of every command."""

import importlib.metadata
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import click
import pytest

import ostraka as sdk
from ostraka._util import extras
from ostraka.errors import ConnectionLost, InvalidRequest, OstrakaError, OutcomeUnknown
from ostraka_cli.app import COMMANDS, TOPICS
from ostraka_cli.app import ostraka as group
from ostraka_cli.common.exits import MEANINGS, Exit
from tests.cli.fakes import FakeClient, Runner

ALL = {name: command for name in COMMANDS if (command := group.get_command(click.Context(group), name))}


@pytest.mark.deep
@pytest.mark.parametrize("name", ALL)
def test_every_command_option_and_example_is_documented(name: str) -> None:
    command = ALL[name]
    assert command.help
    assert "\b\n" in command.help and f"ostraka {name}" in command.help, "shows no example"
    assert not command.get_short_help_str(limit=57).endswith("..."), "the first sentence is too long for the list"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            assert parameter.help, parameter.name
        else:
            assert parameter.human_readable_name in command.help, parameter.name


def test_help_lists_commands_and_exit_codes(ostraka: Runner) -> None:
    outcome = ostraka("--help")
    assert outcome.code == 0
    text = outcome.out.decode()
    for name in COMMANDS:
        assert re.search(rf"^  {name} ", text, re.MULTILINE)
    for code, meaning in MEANINGS.items():
        assert f"{code:>3}  {meaning}" in text
    assert set(MEANINGS) == set(Exit)


def test_help_groups_the_commands_by_topic(ostraka: Runner) -> None:
    sections = [section.splitlines() for section in ostraka("--help").out.decode().split("\n\n")]
    listed = {title: [line.split()[0] for line in lines] for title, *lines in sections if title[:-1] in TOPICS}
    assert listed["Import and export:"] == ["load", "dump"]
    assert sorted(name for names in listed.values() for name in names) == sorted(COMMANDS)


def test_endpoints_and_timeout_come_from_flags_on_either_side_of_the_command_or_the_environment(
    ostraka: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    ostraka("get", "k")
    ostraka("--endpoints", "a:1, b:2", "--timeout", "2", "get", "k")
    ostraka("get", "k", "--endpoints", "c:3")
    monkeypatch.setenv("OSTRAKA_ENDPOINTS", "d:4")
    monkeypatch.setenv("OSTRAKA_TIMEOUT", "9")
    ostraka("get", "k")
    ostraka("--endpoints", "e:5", "get", "k")
    ostraka("--endpoints", "e:5", "get", "k", "--endpoints", "f:6")
    assert ostraka.connected_to == [
        (["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"], 5.0),
        (["a:1", "b:2"], 2.0),
        (["c:3"], 5.0),
        (["d:4"], 9.0),
        (["e:5"], 9.0),
        (["f:6"], 9.0),
    ]


@pytest.mark.parametrize("text", ["http://a:1/,b:2,", "a:1 b:2", "a:1;\nb:2", "grpc://a:1, b:2/"])
def test_endpoints_and_timeout_accept_every_unambiguous_format(
    ostraka: Runner, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    ostraka("get", "k", "--endpoints", text, "--timeout", "1 min")
    monkeypatch.setenv("OSTRAKA_ENDPOINTS", text)
    monkeypatch.setenv("OSTRAKA_TIMEOUT", "60s")
    ostraka("get", "k")
    assert ostraka.connected_to == [(["a:1", "b:2"], 60.0)] * 2


def test_json_may_come_before_or_after_the_command(ostraka: Runner) -> None:
    assert ostraka("--json", "put", "k", "v").out == b'{"revision":2}\n'
    assert ostraka("put", "k", "v", "--json").out == b'{"revision":3}\n'


@pytest.mark.parametrize(
    "arguments",
    [
        ("frob",),
        ("get",),
        ("get", "k", "--frob"),
        ("get", "k", "--timeout", "0"),
        ("get", "k", "--endpoints", ","),
        ("get", "k", "--endpoints", '"a:1"'),
        ("get", "k", "--endpoints", "a:"),
        ("get", "k", "--timeout", "soon"),
        ("get", "k", "--timeout", "inf"),
        ("completion", "tcsh"),
    ],
)
def test_a_usage_error_exits_with_2(ostraka: Runner, client: FakeClient, arguments: tuple[str, ...]) -> None:
    outcome = ostraka(*arguments)
    assert outcome.code == 2
    assert outcome.out == b"" and b"Error: " in outcome.err
    assert client.calls == []


def test_an_endpoint_that_the_sdk_rejects_is_a_usage_error(capfd: pytest.CaptureFixture[str]) -> None:
    from ostraka_cli.app import run

    assert run(["get", "k", "--endpoints", "nowhere:"]) == 2
    assert "nowhere" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("error", "code"),
    [(ConnectionLost("x"), 3), (InvalidRequest("x"), 4), (OutcomeUnknown("x"), 5)],
)
def test_errors_of_the_sdk_have_their_exit_codes(
    ostraka: Runner, client: FakeClient, error: OstrakaError, code: int
) -> None:
    client.failures = [error]
    outcome = ostraka("put", "k", "v")
    assert outcome.code == code
    assert outcome.err == f"Error: {error}\n".encode()
    assert client.calls[-1] == ("close",)


def test_a_crash_never_looks_like_an_absent_key(ostraka: Runner, client: FakeClient) -> None:
    client.failures = [KeyError("a bug")]  # type: ignore[list-item]
    outcome = ostraka("get", "k")
    assert outcome.code == 70
    assert b"Traceback" in outcome.err


def test_interruption(ostraka: Runner, client: FakeClient) -> None:
    client.failures = [KeyboardInterrupt()]  # type: ignore[list-item]
    assert ostraka("get", "k").code == 130


@pytest.mark.deep
def test_a_closed_pipe_ends_the_output_silently() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as out:
        command = [sys.executable, "-m", "ostraka", "completion", "fish"]
        done = subprocess.run(command, stdout=out, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.deep
@pytest.mark.parametrize(
    ("closed", "out"),
    [
        ("<&-", f"ostraka {sdk.__version__}\n"),
        ("2>&-", f"ostraka {sdk.__version__}\n"),
        (">&-", ""),
        ("<&- >&- 2>&-", ""),
    ],
)
def test_closed_standard_streams_are_treated_as_empty(closed: str, out: str) -> None:
    command = f"{sys.executable} -m ostraka version {closed}"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, out, "")


@pytest.mark.parametrize("argument", ["version", "--version"])
def test_version(ostraka: Runner, argument: str) -> None:
    outcome = ostraka(argument)
    assert (outcome.code, outcome.out) == (0, f"ostraka {sdk.__version__}\n".encode())


@pytest.mark.parametrize(
    ("typed", "suggested"), [("delete", "del"), ("ranges", "range"), ("transfer", "transfer-leader")]
)
def test_a_similar_command_is_suggested(ostraka: Runner, typed: str, suggested: str) -> None:
    outcome = ostraka(typed, "k")
    assert outcome.code == 2
    assert outcome.err.endswith(f"No such command '{typed}'. Did you mean '{suggested}'?\n".encode())


@pytest.mark.parametrize(
    ("arguments", "written"),
    [(("range", "\u2013prefix", "a/"), "--prefix"), (("get", "k", "\u2014max-staleness=5s"), "--max-staleness")],
)
def test_an_option_with_a_typographic_dash_is_not_taken_as_a_key(
    ostraka: Runner, client: FakeClient, arguments: tuple[str, ...], written: str
) -> None:
    outcome = ostraka(*arguments)
    assert (outcome.code, client.calls) == (2, [])
    assert f"starts with a typographic dash: write {written}, or put -- before it".encode() in outcome.err
    assert ostraka("get", "--", "\u2013prefix").code == 1
    assert ostraka("put", "\u2013", "\u2013 a thought").code == 0


def test_typographic_quotes_cause_a_warning_on_a_terminal(
    ostraka: Runner, client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert ostraka("put", "“lock”", "ada").err == b""
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    outcome = ostraka("put", "“lock”", "ada")
    assert "the typographic quotes in “lock” are treated as part of the text" in outcome.err.decode()
    assert outcome.code == 0 and client.calls[0] == ("put", "“lock”".encode(), b"ada")


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_completion(ostraka: Runner, shell: str) -> None:
    outcome = ostraka("completion", shell)
    assert outcome.code == 0
    assert b"_OSTRAKA_COMPLETE" in outcome.out


def test_completion_lists_the_commands(monkeypatch: pytest.MonkeyPatch, ostraka: Runner) -> None:
    from click.shell_completion import ShellComplete

    found = ShellComplete(group, {}, "ostraka", "_OSTRAKA_COMPLETE").get_completions([], "d")
    assert [item.value for item in found] == ["del", "dump", "dev", "docs"]


@pytest.mark.deep
def test_naming_a_command_imports_neither_grpc_nor_the_server_nor_rich() -> None:
    script = (
        "import sys; from ostraka_cli.app import run; run(['get', '--help']);"
        "heavy = {'grpc', 'rich', 'asyncio', 'google.protobuf', 'ostraka_server'} & set(sys.modules);"
        "sys.exit(str(heavy) if heavy else 0)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.deep
def test_a_short_command_imports_only_the_parts_of_the_sdk_that_it_uses() -> None:
    script = (
        "import atexit, sys; from ostraka_cli import main; atexit.register(lambda: print(*sys.modules.copy())); main()"
    )
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        arguments = f"--endpoints=127.0.0.1:{refusing.getsockname()[1]}", "--timeout=0.01", "get", "k"
        done = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True)

    assert done.returncode == Exit.UNAVAILABLE, done.stderr
    imported = set(done.stdout.split())
    assert "ostraka.aio" in imported
    assert not imported & {"ostraka._aio.queue.worker", "ostraka._aio.cache.cache", "ostraka._aio.recipes.semaphore"}


def test_without_the_extra_the_command_explains_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    from ostraka_cli import main

    monkeypatch.setitem(extras.MODULES, "cli", ("click", "no_such_module"))
    with pytest.raises(SystemExit) as caught:
        main()
    assert caught.value.code == 6
    assert capfd.readouterr().err == (
        "Error: no_such_module not found; install the missing packages with: pip install 'ostraka[cli]'\n"
    )


@pytest.mark.parametrize("command", ["serve", "dev"])
def test_without_the_server_serve_and_dev_explain_how_to_install_it(
    ostraka: Runner, monkeypatch: pytest.MonkeyPatch, command: str, tmp_path: Path
) -> None:
    monkeypatch.setitem(extras.MODULES, "server", ("no_such_module",))
    monkeypatch.chdir(tmp_path)
    outcome = ostraka(command)
    assert outcome.code == 6
    assert outcome.err.endswith(b"pip install 'ostraka[server,cli]'\n")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.deep
def test_the_extras_are_those_of_the_distribution() -> None:
    brought: dict[str, set[str]] = {}
    modules = {
        re.sub(r"[-_.]+", "-", distribution).lower(): module
        for module, distributions in importlib.metadata.packages_distributions().items()
        for distribution in distributions
        if not module.startswith("_")
    }
    for requirement in importlib.metadata.requires("ostraka") or ():
        if match := re.match(r"([\w.-]+).*extra == ['\"](\w+)['\"]", requirement):
            brought.setdefault(match[2], set()).add(modules[match[1].lower()])
    # Only the commands that need sqlite-utils check for it.
    assert brought["cli"] - {"sqlite_utils"} == set(extras.MODULES["cli"])
    # uvloop only makes a node faster.
    assert brought["server"] - {"uvloop"} == set(extras.MODULES["server"])
