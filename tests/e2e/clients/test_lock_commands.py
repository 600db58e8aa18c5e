"""Tests `ostraka lock` and `ostraka elect` as real processes: signals, process trees and inherited state."""

import asyncio
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from ostraka_cli.common.process.signals import SUSPENDING
from tests.e2e import polling
from tests.e2e.commands import OSTRAKA
from tests.e2e.harness import READY_SECONDS_MAX, Cluster, until
from tests.e2e.member import KILL_WITH_PARENT, environment

pytestmark = pytest.mark.e2e

wait_until = partial(polling.wait_until, seconds=READY_SECONDS_MAX)

SECONDS_MAX = 30
INTERRUPTED = 8
SLEEPS = ("sh", "-c", "echo $$; exec sleep 60")
STARTS_ANOTHER = ("sh", "-c", "sh -c 'echo $$; exec sleep 60'; echo end")
"""Both commands print the ID of the sleeping process."""
DETACHES = "(setsid sh -c 'echo $$; exec sleep 60' &)"
"""Starts a process in a new session with a double fork. The process prints its ID."""
ECHOES_SIGNALS = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
print("ready", flush=True)
while True:
    print(signal.sigwaitinfo(signal.valid_signals()).si_signo, flush=True)
"""
RUNS_WITHOUT = """
import asyncio, signal, sys
for name in "{names}".split():
    delattr(signal, name)
del sys.argv[0]
from ostraka_cli import main
main()
"""
"""Runs `ostraka` without some attributes of the `signal` module, to select the code for other platforms."""
COUNTS = """
import os, signal, sys
numbers, count = {signal.SIGINT, signal.SIGUSR1, signal.SIGTERM}, 0
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("in front" if os.tcgetpgrp(0) == os.getpgrp() else "behind", flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGTERM:
    count += number == signal.SIGINT
    print("interrupted" if number == signal.SIGINT else f"counted {count}", flush=True)
sys.exit(count)
"""
"""Exits with the number of SIGINTs that it got."""


@contextmanager
def started(
    cluster: Cluster, *arguments: str, before: Sequence[str] = (), terminal: int | None = None
) -> Iterator[subprocess.Popen[str]]:
    """Start `ostraka` with these arguments in its own process group, which is killed afterwards."""
    in_terminal = () if terminal is None else ("setsid", "--ctty")
    process = subprocess.Popen(
        [*KILL_WITH_PARENT, *in_terminal, *before, OSTRAKA, "--endpoints", ",".join(cluster.endpoints), *arguments],
        env=environment(),
        text=True,
        stdin=subprocess.DEVNULL if terminal is None else terminal,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        process_group=0 if terminal is None else None,  # In a terminal, setsid creates the group.
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):  # All processes have already exited.
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def runs(pid: str) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def state(pid: int | str) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def finish(process: subprocess.Popen[str]) -> tuple[str, str, int]:
    return (*process.communicate(timeout=SECONDS_MAX), process.returncode)


def on_lock(cluster: Cluster, name: str, method: str) -> bool:
    async def call() -> bool:
        async with cluster.client() as client:
            return await getattr(client.lock(name), method)()

    return asyncio.run(call())


def bash(cluster: Cluster, script: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """Run `script` with a minimal environment, in which $LOCK is the start of an `ostraka lock` command line."""
    lock = f"{OSTRAKA} --endpoints {cluster.endpoints[0]} lock {directory.name} --"
    return subprocess.run(
        ["bash", "-c", f"LOCK='{lock}'; {script}"],
        env={"PATH": os.environ["PATH"]},
        cwd=directory,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )


@pytest.mark.long
def test_losing_the_lock_stops_detached_processes_that_ignore_sigterm(cluster: Cluster) -> None:
    script = f"trap '' TERM; {DETACHES}; sleep 60"
    with started(cluster, "lock", "--ttl", "3", "--kill-after", "0.1", "taken", "--", "sh", "-c", script) as process:
        detached = line(process)
        assert on_lock(cluster, "taken", "release_by_force")
        assert finish(process) == ("", "Error: lock taken was lost, and sh was stopped\n", 4)
    assert not runs(detached)


@pytest.mark.long
@pytest.mark.parametrize("holder", [("lock", "outlived"), ("elect", "outlived", "me")])
def test_the_lock_is_held_until_a_detached_process_exits(cluster: Cluster, holder: tuple[str, ...]) -> None:
    with started(cluster, *holder, "--", "sh", "-c", f"echo $$; {DETACHES}; exit 9") as process:
        if holder[0] == "elect":
            assert line(process) == "me"
        command, detached = line(process), line(process)
        wait_until(lambda: not runs(command), "the command has exited")
        assert on_lock(cluster, "outlived", "locked") and process.poll() is None
        os.kill(int(detached), signal.SIGKILL)
        assert finish(process) == ("", "", 9)
    assert not on_lock(cluster, "outlived", "locked")


def test_leave_background_releases_the_lock_when_the_command_exits(cluster: Cluster) -> None:
    with started(cluster, "lock", "left", "--leave-background", "--", "sh", "-c", DETACHES) as process:
        detached = line(process)
        try:
            assert process.wait(SECONDS_MAX) == 0
            assert runs(detached) and not on_lock(cluster, "left", "locked")
        finally:
            os.kill(int(detached), signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_that_ends_the_command_also_stops_its_detached_processes(cluster: Cluster, number: int) -> None:
    with started(cluster, "lock", "ended", "--", "sh", "-c", f"{DETACHES}; sleep 60") as process:
        detached = line(process)
        process.send_signal(number)
        assert finish(process) == ("", "", 128 + number)
    assert not runs(detached) and not on_lock(cluster, "ended", "locked")


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_sigkill_of_the_wrapper_kills_the_process_tree(cluster: Cluster, kill: Callable[[int, int], None]) -> None:
    # The supervisor relays this signal only after it has left the process group, and the trap then starts the job.
    script = f"job() {{ {DETACHES}; }}; trap job USR1; kill -USR1 $PPID; while :; do sleep 0.05; done"
    with started(cluster, "lock", f"killed/{kill.__name__}", "--", "sh", "-c", script) as process:
        detached = line(process)
        kill(process.pid, signal.SIGKILL)
        wait_until(lambda: not runs(detached), "the detached process is killed")
        assert finish(process) == ("", "", -signal.SIGKILL)


@pytest.mark.long
def test_the_job_of_a_frozen_wrapper_is_killed_without_it(cluster: Cluster) -> None:
    with started(cluster, "lock", "--ttl", "2", "frozen", "--", *SLEEPS) as process:
        pid = line(process)
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: not runs(pid), "the job has ended")
        process.send_signal(signal.SIGCONT)
        _, errors, code = finish(process)
    assert code == 4 and "was stopped" in errors


def test_a_killed_supervisor_is_reported(cluster: Cluster) -> None:
    script = "trap 'kill -KILL $PPID' USR1; kill -USR1 $PPID; while :; do sleep 0.05; done"
    with started(cluster, "lock", "unsupervised", "--", "sh", "-c", script) as process:
        warning = "warning: the supervisor of sh was killed, so some processes may still be running\n"
        assert finish(process) == ("", warning, 128 + signal.SIGKILL)


@pytest.mark.long
def test_every_catchable_signal_is_forwarded(cluster: Cluster) -> None:
    uncatchable = {signal.SIGKILL, signal.SIGSTOP}
    not_forwarded = {signal.SIGCHLD, signal.SIGCONT, signal.SIGPIPE, signal.SIGXFSZ}
    numbers = sorted(signal.valid_signals() - uncatchable - not_forwarded - SUSPENDING)
    defaults = ("env", "--default-signal")
    with started(cluster, "lock", "signalled", "--", sys.executable, "-c", ECHOES_SIGNALS, before=defaults) as process:
        assert line(process) == "ready"
        for number in numbers:
            process.send_signal(number)
            assert line(process) == str(int(number))
        assert on_lock(cluster, "signalled", "locked")


@pytest.mark.long
def test_the_tree_is_suspended_with_the_wrapper_and_resumed_only_under_the_lock(cluster: Cluster) -> None:
    with started(cluster, "lock", "--ttl", "3", "suspended", "--", "sh", "-c", f"{DETACHES}; sleep 60") as process:
        detached = line(process)
        process.send_signal(signal.SIGTSTP)
        wait_until(lambda: state(process.pid) == state(detached) == "T", "both are suspended")
        wait_until(lambda: not on_lock(cluster, "suspended", "locked"), "the lock expires")
        process.send_signal(signal.SIGCONT)
        assert finish(process) == ("", "Error: lock suspended was lost, and sh was stopped\n", 4)
    assert not runs(detached)


@pytest.mark.long
def test_a_short_suspension_keeps_the_lock(cluster: Cluster) -> None:
    with started(cluster, "lock", "--ttl", "600", "resumed", "--", "sh", "-c", f"{DETACHES}; sleep 60") as process:
        detached = line(process)
        process.send_signal(signal.SIGTSTP)
        wait_until(lambda: state(process.pid) == state(detached) == "T", "both are suspended")
        process.send_signal(signal.SIGCONT)
        wait_until(lambda: state(detached) == "S", "the detached process is resumed")
        process.terminate()
        assert finish(process) == ("", "", 128 + signal.SIGTERM)


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        "{} env | grep -v -e ^OSTRAKA_LOCK_ -e ^OSTRAKA_FENCES= -e ^_= | sort",
        "LC_CTYPE=C {} env | grep ^LC_ | sort",
        "{} ls /proc/self/fd 7</dev/null <&-",
        "env --ignore-signal=HUP,CHLD,INT --block-signal=USR2 {} grep -E '^Sig(Blk|Ign)' /proc/self/status",
        "echo 'echo ran $1' > job; chmod +x job; {} ./job once",
        "{} echo inherited child > >(cat)",
        "{} ./missing; echo $?; touch plain; {} ./plain; echo $?",
    ],
)
def test_the_command_runs_as_it_would_without_the_wrapper(cluster: Cluster, script: str, tmp_path: Path) -> None:
    direct, wrapped = (bash(cluster, script.replace("{}", way), tmp_path).stdout for way in ("", "$LOCK"))
    assert wrapped == direct != ""


@pytest.mark.parametrize("is_waiting", [False, True])
def test_ctrl_c_ends_a_shell_loop(cluster: Cluster, is_waiting: bool) -> None:
    name = f"loop/{is_waiting}"
    loop = ("env", "--default-signal=INT", "bash", "-c", 'for i in 1 2; do "$@"; echo continued; done', "bash")

    async def scenario() -> None:
        async with cluster.client() as client:
            lock = client.lock(name)

            async def waits() -> bool:
                return (await lock.info()).waiter_count == 1

            assert not is_waiting or await lock.acquire()
            with started(cluster, "lock", name, "--", *SLEEPS, before=loop) as process:
                await (until(waits, "the command waits") if is_waiting else asyncio.to_thread(line, process))
                os.killpg(process.pid, signal.SIGINT)
                assert await asyncio.to_thread(finish, process) == ("", "", -signal.SIGINT)

    asyncio.run(scenario())


@pytest.mark.long
def test_without_a_subreaper_known_descendants_are_stopped_and_no_more_is_claimed(cluster: Cluster) -> None:
    without = (sys.executable, "-c", RUNS_WITHOUT.format(names="SIGCHLD pthread_sigmask"))
    with started(cluster, "lock", "--ttl", "3", "polled", "--", *STARTS_ANOTHER, before=without) as process:
        sleeping = line(process)
        assert on_lock(cluster, "polled", "release_by_force")
        message = "Error: lock polled was lost, and sh has exited, but processes that it started may still be running\n"
        assert finish(process) == ("", message, 4)
    assert not runs(sleeping)


@pytest.mark.long
def test_a_command_runs_without_the_signals_that_windows_lacks(cluster: Cluster) -> None:
    names = "SIGHUP SIGQUIT SIGKILL SIGCHLD SIGSTOP SIGCONT SIGTSTP SIGTTIN SIGTTOU pthread_sigmask sigwaitinfo"
    without = (sys.executable, "-c", RUNS_WITHOUT.format(names=names))
    with started(cluster, "lock", "--ttl", "3", "--kill-after", "0", "plain", "--", *SLEEPS, before=without) as process:
        sleeping = line(process)
        assert on_lock(cluster, "plain", "release_by_force")
        assert finish(process)[2] == 4
    assert not runs(sleeping)


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGUSR1])
@pytest.mark.parametrize("waiting", [("lock", "{}", "--", "true"), ("elect", "{}", "me", "--", "true")])
def test_a_waiter_that_receives_a_signal_leaves_the_queue(
    cluster: Cluster, waiting: tuple[str, ...], number: signal.Signals
) -> None:
    name = f"awaited/{waiting[0]}/{number}"

    async def scenario() -> None:
        async with cluster.client() as client, client.lock(name) as lock:

            async def waits() -> bool:
                return (await lock.info()).waiter_count == 1

            with started(cluster, *(word.format(name) for word in waiting)) as process:
                await until(waits, "the command waits for the lock")
                process.send_signal(number)
                process.send_signal(number)  # `timeout` also sends the signal twice.
                out, err = await asyncio.to_thread(process.communicate, timeout=SECONDS_MAX)
            assert (process.returncode, out, err) == (128 + number, "", "")
            assert not await waits()

    asyncio.run(scenario())


@pytest.mark.long
def test_an_interrupted_process_group_ends_silently_with_130(cluster: Cluster) -> None:
    with ExitStack() as stack:
        processes = [
            stack.enter_context(started(cluster, "lock", f"interrupted/{number}", "--", *SLEEPS))
            for number in range(INTERRUPTED)
        ]
        for process in processes:
            line(process)
            os.killpg(process.pid, signal.SIGINT)
        ends = [(*process.communicate(timeout=SECONDS_MAX), process.returncode) for process in processes]
    assert ends == [("", "", 130)] * INTERRUPTED


@pytest.mark.long
def test_in_a_terminal_the_command_is_in_the_foreground_and_gets_ctrl_c_once(cluster: Cluster) -> None:
    keyboard, terminal = pty.openpty()
    command = ("lock", "typed", "--", sys.executable, "-c", COUNTS)
    try:
        with started(cluster, *command, terminal=terminal) as process:
            assert line(process) == "in front"
            process.send_signal(signal.SIGUSR1)  # Once this is forwarded, the wrapper knows that the command runs.
            assert line(process) == "counted 0"
            os.write(keyboard, b"\x03")
            assert line(process) == "interrupted"
            process.send_signal(signal.SIGUSR1)  # A duplicate of the SIGINT would be forwarded before this signal.
            assert line(process) == "counted 1"
            process.send_signal(signal.SIGINT)  # This one is not from the terminal, so it has to be forwarded.
            assert line(process) == "interrupted"
            process.send_signal(signal.SIGTERM)
            assert finish(process) == ("", "", 2)
    finally:
        os.close(keyboard)
        os.close(terminal)
