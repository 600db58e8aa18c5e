"""The commands for locks and elections: `lock`, `elect`, `locks`, `lock-info` and `unlock`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from ostraka.cli.commands.cluster import as_json
from ostraka.cli.commands.lock_arguments import WrappingCommand
from ostraka.cli.exits import Exit
from ostraka.cli.output.console import printable, write, write_json, write_table
from ostraka.cli.process import child
from ostraka.cli.process.guarded_command import Guard, GuardedCommand, StopPolicy, report_start_error, tell
from ostraka.cli.process.signals import Signals
from ostraka.cli.process.subreaper import original_environment
from ostraka.cli.session import Command, Failure, Session, global_options
from ostraka.cli.times import Seconds
from ostraka.cli.ttl import TimeToLive
from ostraka.clock import BootClock
from ostraka.errors import LockError, OstrakaError

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.locks import Lock
    from ostraka.v1.lock_pb2 import LockInfo, LockOwner


def _name(context: click.Context, parameter: click.Parameter, name: str) -> str:
    if not name:  # The likely cause is an unset shell variable.
        raise click.BadParameter("the name must not be empty")
    return name


def _command(context: click.Context, parameter: click.Parameter, command: Sequence[str]) -> Sequence[str]:
    if command[:1] != ("--",):
        return command
    if not command[1:]:
        raise click.BadParameter("a command must follow --")
    return command[1:]


def _text(context: click.Context, parameter: click.Parameter, text: str) -> str:
    """Replace bytes that are not valid UTF-8 with escapes, because a protobuf string cannot contain them."""
    return os.fsencode(text).decode(errors="backslashreplace")


name_argument = click.argument("name", callback=_name)

_HOLDER_OPTIONS = (
    click.option(
        "--ttl",
        type=TimeToLive(),
        default=10.0,
        metavar="SECONDS",
        help="Time after which the lock expires if this process is killed or cannot reach the cluster. [default: 10]",
    ),
    click.option(
        "--wait",
        type=Seconds(min=0),
        metavar="SECONDS",
        help="Maximum time to wait for the lock, including outages. Use 0 to try once. [default: no limit]",
    ),
    click.option(
        "--label", default="", callback=_text, help="Name of the holder in `ostraka locks`. [default: host:pid]"
    ),
    click.option(
        "--kill-after",
        type=Seconds(min=0),
        default=5.0,
        metavar="SECONDS",
        help="Time between SIGTERM and SIGKILL when the command's processes have to be stopped. [default: 5]",
    ),
    click.option(
        "--leave-background",
        is_flag=True,
        help="Release the lock when COMMAND exits, and leave its background processes running.",
    ),
)


def holder_options(command: Command) -> Command:
    """Add the options that `lock` and `elect` share."""
    for option in reversed(_HOLDER_OPTIONS):
        command = option(command)
    return command


@click.command(cls=WrappingCommand)
@name_argument
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True, callback=_command)
@holder_options
@global_options
@click.pass_obj
def lock(
    session: Session,
    name: str,
    command: Sequence[str],
    ttl: float,
    wait: float | None,
    label: str,
    kill_after: float,
    leave_background: bool,
) -> int:
    """Run COMMAND while holding the lock NAME.

    The lock is held until COMMAND and all processes that it started have exited. COMMAND receives the lock's name in
    OSTRAKA_LOCK_NAME and its fencing token in OSTRAKA_LOCK_TOKEN. Signals are forwarded to COMMAND. If the lock is
    lost, all of its processes receive SIGTERM, followed by SIGKILL after --kill-after seconds.

    The exit code is that of COMMAND. It is 3 if the lock was not acquired within --wait seconds, 4 if the lock was
    lost, 126 if COMMAND cannot be executed, and 127 if COMMAND was not found. See docs/lock-command.md for details.

    \b
    Examples:
      ostraka lock backup -- ./backup.sh
      ostraka lock --wait 0 nightly -- ./report.sh
      ostraka lock --ttl 30 deploy -- sh -c 'echo token $OSTRAKA_LOCK_TOKEN'
    """

    async def hold(client: Client, signals: Signals) -> int:
        lost = asyncio.Event()
        held = client.lock(os.fsencode(name), ttl, thread_local=False, label=label, on_lost=lambda _: lost.set())
        await _acquire(held, name, wait)
        try:
            guard = Guard(name, lambda: bool(held), lost)
            return await _run_command(command, held.token, guard, StopPolicy(kill_after, leave_background), signals)
        finally:
            await _release(held, name, ttl, signals)

    return _run_with_signals(session, hold)


@click.command(cls=WrappingCommand)
@name_argument
@click.argument("value", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, callback=_command)
@click.option("--listen", is_flag=True, help="Do not campaign. Print the leader's value whenever it changes.")
@holder_options
@global_options
@click.pass_obj
def elect(
    session: Session,
    name: str,
    value: str | None,
    command: Sequence[str],
    listen: bool,
    ttl: float,
    wait: float | None,
    label: str,
    kill_after: float,
    leave_background: bool,
) -> int:
    """Lead an election while COMMAND runs.

    The election NAME has one leader at a time. This command waits until it is the leader, publishes VALUE to observers,
    and runs COMMAND as in `ostraka lock`. Without COMMAND, it remains the leader until it is interrupted.

    \b
    Examples:
      ostraka elect scheduler host-1 -- ./scheduler
      ostraka elect --listen scheduler
    """

    async def observe(client: Client, signals: Signals) -> int:
        async for leader in client.election(os.fsencode(name)).observe():
            _print_leader(session, leader)
        return Exit.OK

    async def lead(client: Client, signals: Signals) -> int:
        lost, published = asyncio.Event(), os.fsencode(value or "")
        held = client.election(
            os.fsencode(name), published, timeout=ttl, label=label, on_lost=lambda _: lost.set()
        ).lock
        await _acquire(held, name, wait)
        try:
            _print_leader(session, published)
            if command:
                guard = Guard(name, lambda: bool(held), lost)
                return await _run_command(command, held.token, guard, StopPolicy(kill_after, leave_background), signals)
            await lost.wait()
            raise Failure(f"the leadership of {name} was lost", Exit.REFUSED)
        finally:
            await _release(held, name, ttl, signals)

    if (value is None) != listen or (value or "").startswith("--"):
        raise click.UsageError("give a VALUE after NAME to campaign, or use --listen without a VALUE to observe")
    if listen and wait is not None:
        raise click.UsageError("--wait cannot be combined with --listen, which does not wait for the leadership")
    return _run_with_signals(session, observe if listen else lead)


def _run_with_signals(session: Session, work: Callable[[Client, Signals], Awaitable[int]]) -> int:
    with Signals() as signals:
        code = session.run(lambda client: signals.run(lambda: work(client, signals)))
    signals.reraise_interrupt(code)
    return code


async def _acquire(held: Lock, name: str, wait: float | None) -> None:
    if not await held.acquire(blocking_timeout=wait):
        message = f"lock {name} was not acquired within {wait:g} s; run `ostraka lock-info {name}` to see its holder"
        raise Failure(message, Exit.UNAVAILABLE)


async def _run_command(command: Sequence[str], token: int, guard: Guard, policy: StopPolicy, signals: Signals) -> int:
    """Run `command` and return its exit code. Raises Failure if the lock is lost before its processes have ended."""
    if not guard.is_held():
        raise Failure(f"lock {guard.name} was lost before {command[0]} was started", Exit.REFUSED)
    environment = original_environment() | {"OSTRAKA_LOCK_NAME": guard.name, "OSTRAKA_LOCK_TOKEN": str(token)}
    try:
        started = child.start(command, environment, signals.original_mask)
    except OSError as error:
        return report_start_error(command[0], error)
    code = await GuardedCommand(command[0], started, guard, policy, BootClock()).run(signals)
    if not guard.is_held():
        _warn_of_late_loss(guard.name)
    return code


async def _release(held: Lock, name: str, ttl: float, signals: Signals) -> None:
    """Release the lock if it is still held. A failure is only a warning, so that it does not replace the exit code."""
    signals.ignore()
    if not held:
        return
    try:
        await held.release()
    except LockError:
        _warn_of_late_loss(name)
    except OstrakaError as error:
        tell(f"warning: lock {name} may not have been released; it expires after its TTL of {ttl:g} s: {error}")


def _warn_of_late_loss(name: str) -> None:
    tell(f"warning: lock {name} was lost before it was released, so another holder may have run at the same time")


def _print_leader(session: Session, leader: bytes | None) -> None:
    if session.json:
        write_json({"leader": None if leader is None else printable(leader)})
    else:
        write(b"nobody leads\n" if leader is None else printable(leader).encode() + b"\n")
    sys.stdout.flush()


@click.command()
@click.argument("prefix", default="")
@click.option("--all", "everything", is_flag=True, help="Also list free locks that were held recently.")
@global_options
@click.pass_obj
def locks(session: Session, prefix: str, everything: bool) -> None:
    """List the locks that are held.

    If PREFIX is given, only locks whose names start with it are listed.

    \b
    Examples:
      ostraka locks
      ostraka locks orders/ --json
    """
    found = session.run(lambda client: client.locks(os.fsencode(prefix)))
    shown = [each for each in found if everything or each.HasField("holder")]
    if session.json:
        write_json({"locks": [_lock_json(each) for each in shown]})
        return
    rows = [
        (
            printable(each.name),
            _who(each.holder) if each.HasField("holder") else "",
            _seconds(each.holder.held_ms) if each.HasField("holder") else "",
            _seconds(each.holder.remaining_ms) if each.HasField("holder") else "",
            each.waiter_count,
        )
        for each in shown
    ]
    write_table(("LOCK", "HOLDER", "HELD", "LEFT", "WAITERS"), rows, breakable=("LOCK", "HOLDER"))


@click.command("lock-info")
@name_argument
@global_options
@click.pass_obj
def lock_info(session: Session, name: str) -> int:
    """Show the holder and waiters of a lock.

    The most recent holders of the lock NAME are also shown. The command exits with code 1 if the lock is not held and
    was not held recently.

    \b
    Example:
      ostraka lock-info backup
    """
    info = session.run(lambda client: client.lock(os.fsencode(name)).info())
    if session.json:
        write_json(_lock_json(info))
        return Exit.OK if info.revision else Exit.ABSENT
    rows = [("holds", info.holder)] if info.HasField("holder") else []
    rows += [(f"waits, {place}.", waiter) for place, waiter in enumerate(info.waiters, 1)]
    rows += [("lost it" if past.lost else "released", past) for past in info.past]
    write_table(
        ("", "WHO", "TOKEN", "WAITED", "HELD", "LEFT"),
        [
            (
                state,
                _who(owner),
                owner.token or "",
                _seconds(owner.waited_ms),
                _seconds(owner.held_ms) if owner.token else "",
                _seconds(owner.remaining_ms) if owner.remaining_ms else "",
            )
            for state, owner in rows
        ],
        breakable=("WHO",),
    )
    return Exit.OK if info.revision else Exit.ABSENT


@click.command()
@name_argument
@click.option("--reason", default="", callback=_text, help="Reason to record in the log of the shard's leader.")
@global_options
@click.pass_obj
def unlock(session: Session, name: str, reason: str) -> int:
    """Release a lock by force.

    The lock NAME passes to the next waiter. The former holder's fenced writes are rejected immediately, but its other
    work continues until its next renewal fails. Stop the holder first if you can. The command exits with code 1 if the
    lock was not held.

    \b
    Example:
      ostraka unlock backup --reason "host-3 hangs"
    """
    released = session.run(lambda client: client.lock(os.fsencode(name)).release_by_force(reason))
    if session.json:
        write_json({"released": released})
    else:
        write(b"released\n" if released else b"nobody held it\n")
    return Exit.OK if released else Exit.ABSENT


def _lock_json(info: LockInfo) -> dict[str, Any]:
    """Return a lock as JSON. Each token also appears as a string, because many parsers round integers above 2**53."""
    document: dict[str, Any] = as_json(info)
    for owner in filter(None, (document["holder"], *document["waiters"], *document["past"])):
        owner["token_string"] = str(owner["token"])
    return document


def _who(owner: LockOwner) -> str:
    return printable((owner.by.label or f"{owner.by.host}:{owner.by.pid}").encode())


def _seconds(ms: int) -> str:
    return f"{ms / 1000:.1f} s"
