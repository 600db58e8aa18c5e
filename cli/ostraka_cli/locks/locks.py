"""The commands for locks and elections: `lock`, `elect`, `semaphore`, `locks`, `lock-info` and `unlock`."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from itertools import batched
from typing import Any, TypedDict

import click

from ostraka._core.calls.discovery import probe_of
from ostraka._core.state.base import core_of
from ostraka._protocol.codec import owner_name
from ostraka._protocol.recipe_names import recipe_prefix
from ostraka._util.clock import BootClock
from ostraka.errors import LockError, OstrakaError, PermissionDenied
from ostraka_cli.common import fences
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import printable, warn
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.phrases import seconds
from ostraka_cli.common.output.printer import Table
from ostraka_cli.common.parameters import Seconds, TimeToLive, name_argument, stacked
from ostraka_cli.common.process import child
from ostraka_cli.common.process.guarded_command import Guard, GuardedCommand, StopPolicy, notify, report_start_error
from ostraka_cli.common.process.signals import Signals
from ostraka_cli.common.process.subreaper import original_environment
from ostraka_cli.common.session import Failure, Session, pass_session
from ostraka_cli.common.unreachable import OutageReport, reporting_outages
from ostraka_cli.locks.wrapping_command import WrappingCommand, strip_separator
lazy from ostraka._aio.locks.lock import BaseLock, acquisition_failure, valid_until
lazy from ostraka._protocol.browse.lines import Subject, subject_of
lazy from ostraka._protocol.line_order import in_joining_order
lazy from ostraka.aio import Client
lazy from ostraka.v1.lock_pb2 import LockInfo, LockOwner

CONCURRENT_RECIPES = 64
"""The number of recipes whose lines `locks` reads at a time. Each takes two round trips."""


def _valid_utf8(context: click.Context, parameter: click.Parameter, text: str) -> str:
    """Replace bytes that are not valid UTF-8 with escapes, because a protobuf string cannot contain them."""
    return os.fsencode(text).decode(errors="backslashreplace")


holder_options = stacked(
    click.option(
        "--ttl",
        type=TimeToLive(),
        default=15.0,
        metavar="SECONDS",
        help="Time after which the lock expires if this process is killed or cannot reach the cluster. [default: 15]",
    ),
    click.option(
        "--wait",
        type=Seconds(min=0),
        metavar="SECONDS",
        help="Maximum time to wait for the lock, including outages. Use 0 to try once. [default: no limit]",
    ),
    click.option(
        "--label", default="", callback=_valid_utf8, help="Name of the holder in `ostraka locks`. [default: host:pid]"
    ),
    click.option(
        "--kill-after",
        type=Seconds(min=0),
        default=5.0,
        metavar="SECONDS",
        help="Time between SIGTERM and SIGKILL when the command's processes have to be stopped. Before the lock "
        "expires, it is at most TTL/3. [default: 5]",
    ),
    click.option(
        "--leave-background",
        is_flag=True,
        help="Release the lock when COMMAND exits, and leave its background processes running.",
    ),
)

no_fence_option = click.option("--no-fence", is_flag=True, help="Do not fence the `ostraka` commands of COMMAND.")


@dataclass(frozen=True)
class HolderOptions:
    """The command-line options that `ostraka lock`, `elect` and `semaphore` share, such as --ttl and --wait."""

    ttl: float
    wait: float | None
    label: str
    kill_after: float
    leave_background: bool
    no_fence: bool = True
    """Whether the lock does not fence the job's commands. A permit of a semaphore never does."""


@dataclass(frozen=True)
class _Target:
    """The lock or semaphore that a command holds. The leader of an election holds the lock of the same name."""

    noun: str
    name: str
    key: bytes
    """A key in the shard that stores the target."""
    remedy: str
    """The advice for a user whose wait has timed out."""

    @classmethod
    def lock(cls, name: str) -> _Target:
        return cls("lock", name, os.fsencode(name), f"run `ostraka lock-info {name}` to see its holder")

    @classmethod
    def semaphore(cls, name: str) -> _Target:
        prefix = recipe_prefix("semaphore", os.fsencode(name))
        return cls("semaphore", name, prefix, "run `ostraka locks` to see who uses it")


class _LockSettings(TypedDict):
    """The keyword arguments that `Client.lock`, `semaphore` and `election` share."""

    timeout: float
    label: str
    on_lost: Callable[[object], None]


@click.command(cls=WrappingCommand)
@name_argument
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True, callback=strip_separator)
@holder_options
@no_fence_option
@pass_session
def lock(session: Session, name: str, command: Sequence[str], **flags: Any) -> int:
    """Run COMMAND while holding the lock NAME.

    The lock is held until COMMAND and all processes that it started have exited. COMMAND receives the lock's name in
    OSTRAKA_LOCK_NAME and its fencing token in OSTRAKA_LOCK_TOKEN. The lock fences the writes of the `ostraka` commands
    that COMMAND runs. Signals are forwarded to COMMAND. If the lock cannot be renewed, all of its processes receive
    SIGTERM, and then SIGKILL before the lock expires.

    COMMAND inherits the environment, including OSTRAKA_TOKEN and OSTRAKA_TOKEN_FILE if you have set them. It does not
    receive the value of --token-file.

    The exit code is that of COMMAND. It is 3 if the lock was not acquired within --wait seconds, 4 if the lock was
    lost, 126 if COMMAND cannot be executed, and 127 if COMMAND was not found. See `ostraka docs lock-command`.

    \b
    Examples:
      ostraka lock backup -- ./backup.sh
      ostraka lock --wait 0 nightly -- ./report.sh
      ostraka lock --ttl 30 deploy -- sh -c 'echo token $OSTRAKA_LOCK_TOKEN'
    """

    def create(client: Client, settings: _LockSettings) -> BaseLock:
        return client.lock(os.fsencode(name), thread_local=False, **settings)

    return _run_with_lock(session, _Target.lock(name), create, command, HolderOptions(**flags))


@click.command(cls=WrappingCommand)
@name_argument
@click.argument("limit", type=click.IntRange(min=1))
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True, callback=strip_separator)
@holder_options
@pass_session
def semaphore(session: Session, name: str, limit: int, command: Sequence[str], **flags: Any) -> int:
    """Run COMMAND as one of at most LIMIT holders.

    This command waits for a permit of the semaphore NAME, and runs COMMAND as in `ostraka lock`. All holders must give
    the same LIMIT. A semaphore is independent of a lock that has the same name.

    OSTRAKA_LOCK_NAME and OSTRAKA_LOCK_TOKEN identify the permit, so that COMMAND can pass them to --fence. The tokens
    of different permits cannot be compared.

    \b
    Examples:
      ostraka semaphore exports 3 -- ./export.sh
      ostraka semaphore --wait 0 restarts 2 -- systemctl restart web
    """

    def create(client: Client, settings: _LockSettings) -> BaseLock:
        return client.semaphore(os.fsencode(name), limit, thread_local=False, **settings)

    return _run_with_lock(session, _Target.semaphore(name), create, command, HolderOptions(**flags))


@click.command(cls=WrappingCommand)
@name_argument
@click.argument("value", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, callback=strip_separator)
@click.option("--listen", is_flag=True, help="Do not campaign. Print the leader's value whenever it changes.")
@holder_options
@no_fence_option
@pass_session
def elect(session: Session, name: str, value: str | None, command: Sequence[str], listen: bool, **flags: Any) -> int:
    """Lead an election while COMMAND runs.

    The election NAME has one leader at a time. This command waits until it is the leader, publishes VALUE to observers,
    and runs COMMAND as in `ostraka lock`. Without COMMAND, it remains the leader until it is interrupted.

    \b
    Examples:
      ostraka elect scheduler host-1 -- ./scheduler
      ostraka elect --listen scheduler
    """
    options = HolderOptions(**flags)
    target = _Target.lock(name)
    published = os.fsencode(value or "")

    # `WrappingCommand` accepts unknown options, so a mistyped one can arrive as VALUE.
    is_value_an_option = value is not None and value.startswith("--")
    is_campaigning = value is not None
    has_exactly_one_mode = is_campaigning != listen
    if not has_exactly_one_mode or is_value_an_option:
        raise click.UsageError("give a VALUE after NAME to campaign, or use --listen without a VALUE to observe")
    if listen and options.wait is not None:
        raise click.UsageError("--wait cannot be combined with --listen, which does not wait for the leadership")

    async def observe(client: Client, signals: Signals) -> int:
        election = client.election(os.fsencode(name))
        async with _reporting_outages(client, election.lock, target.key):
            async for leader in election.observe():
                _print_leader(session, leader)
        return Exit.OK

    def create(client: Client, settings: _LockSettings) -> BaseLock:
        return client.election(os.fsencode(name), published, **settings).lock

    if listen:
        return _run_with_signals(session, observe)
    return _run_with_lock(
        session, target, create, command, options, on_acquired=lambda: _print_leader(session, published)
    )


def _run_with_signals(session: Session, work: Callable[[Client, Signals], Awaitable[int]]) -> int:
    """Run `work` and return the exit code. A terminating signal cancels it, unless it handles the signals itself."""
    with Signals() as signals:
        code = session.run(lambda client: signals.run(lambda: work(client, signals)), reports_outages=True)
    signals.reraise_interrupt(code)
    return code


def _run_with_lock(
    session: Session,
    target: _Target,
    create: Callable[[Client, _LockSettings], BaseLock],
    command: Sequence[str],
    options: HolderOptions,
    *,
    on_acquired: Callable[[], None] = lambda: None,
) -> int:
    """Acquire the lock that `create` returns, call `on_acquired`, run `command`, and return its exit code.

    Only an election can have no command, and it then leads until it is interrupted. Raises Failure if the lock is
    not acquired in time, or is lost.
    """
    name = target.name
    wait = options.wait
    lost = asyncio.Event()

    async def hold(client: Client, signals: Signals) -> int:
        held = create(client, _LockSettings(timeout=options.ttl, label=options.label, on_lost=lambda _: lost.set()))
        if wait is None:
            await _check_not_nested(client, target)
        async with _reporting_outages(client, held, target.key) as outage:
            is_acquired = await held.acquire(blocking_timeout=wait)
        if not is_acquired:
            raise Failure(f"{target.noun} {name} was not acquired within {wait:g} s; {target.remedy}", Exit.UNAVAILABLE)

        try:
            outage.recovered()
            on_acquired()
            if command:
                guard = Guard(name, lambda: bool(held), lost, options.ttl, lambda: valid_until(held))
                return await _run_command(command, held, guard, options, signals)

            await lost.wait()
            raise Failure(
                f"the leadership of {name} was lost; run `ostraka elect` again to rejoin the election", Exit.REFUSED
            )
        finally:
            await _release(held, name, options.ttl, signals)

    return _run_with_signals(session, hold)


async def _check_not_nested(client: Client, target: _Target) -> None:
    """Raise Failure if the job that runs this command holds the lock, because the wait would never end."""
    tokens = [token for name, token in fences.inherited() if name == target.key]
    with suppress(OstrakaError):  # The wait reports an outage.
        if tokens and (await client.lock(target.key).info()).holder.token in tokens:
            raise Failure(
                f"lock {target.name} is held by the `ostraka lock` or `elect` that runs this command, and locks are "
                "not reentrant: run COMMAND directly, or pass --wait if that holder does not wait for it",
                Exit.USAGE,
            )


def _reporting_outages(client: Client, wanted: BaseLock, key: bytes) -> AbstractAsyncContextManager[OutageReport]:
    """Print a message when the shard that stores `key` becomes unavailable, and when it recovers.

    An outage means that the shard serves no reads, or rejects the request to acquire the lock.
    """
    probe = probe_of(key, has_credentials=True)  # This form needs no permission, and returns no value.

    async def check(timeout: float) -> None:
        await core_of(client).caller.read(probe, key, timeout=timeout)
        failure = acquisition_failure(wanted)
        if failure is not None:  # For example, a full disk stops only writes.
            raise failure.again()

    return reporting_outages(core_of(client).clock, check)


async def _run_command(
    command: Sequence[str], held: BaseLock, guard: Guard, options: HolderOptions, signals: Signals
) -> int:
    """Run `command` under a held lock and return its exit code.

    Raises Failure if the lock is lost before the command and its descendants have exited.
    """
    if not guard.is_held():
        raise Failure(
            f"lock {guard.name} was lost before {command[0]} was started; nothing was run, so it is safe to retry",
            Exit.REFUSED,
        )

    name, token = held.fence
    environment = original_environment() | {"OSTRAKA_LOCK_NAME": os.fsdecode(name), "OSTRAKA_LOCK_TOKEN": str(token)}
    if not options.no_fence:
        environment |= fences.passed_on(name, token)
    try:
        started = child.start(command, environment, signals.original_mask)
    except OSError as error:
        return report_start_error(command[0], error)

    policy = StopPolicy(options.kill_after, options.leave_background)
    return await GuardedCommand(command[0], started, guard, policy, BootClock()).run(signals)


async def _release(held: BaseLock, name: str, ttl: float, signals: Signals) -> None:
    """Release the lock `name` if it is still held.

    A failure only prints a warning, so that `ostraka lock` still exits with the exit code of the user's command.
    """
    signals.ignore()
    if not held:
        return
    try:
        await held.release()
    except LockError:
        notify(f"warning: lock {name} was lost before it was released, so another holder may have run at the same time")
    except OstrakaError as error:
        notify(f"warning: lock {name} may not have been released; it expires after its TTL of {ttl:g} s: {error}")


def _print_leader(session: Session, leader: bytes | None) -> None:
    text = None if leader is None else printable(leader)
    session.print({"leader": text}, "nobody leads" if text is None else text)
    sys.stdout.flush()


@click.command()
@click.argument("prefix", default="")
@click.option("--all", "include_free", is_flag=True, help="Also list free locks that were held recently.")
@pass_session
def locks(session: Session, prefix: str, include_free: bool) -> None:
    """List the locks that are held.

    If PREFIX is given, only locks whose names start with it are listed. A semaphore or a read-write lock has one row
    for each holder. The JSON output also has the locks of its waiters, with "waits": true.

    \b
    Examples:
      ostraka locks
      ostraka locks orders/ --json
    """

    async def read(client: Client) -> tuple[list[LockInfo], dict[bytes, list[bytes]]]:
        found = [info for info in await client.locks(os.fsencode(prefix)) if include_free or info.HasField("holder")]
        recipes = {subject for info in found if (subject := subject_of(info.name)).recipe}
        lines: dict[bytes, list[bytes]] = {}
        for window in batched(sorted(recipes), CONCURRENT_RECIPES, strict=False):
            waiters = await asyncio.gather(*(_waiters_of(client, recipe) for recipe in window))
            lines.update(zip((recipe.address for recipe in window), waiters, strict=True))
        return found, lines

    shown, lines = session.run(read)
    waiting = {name for names in lines.values() for name in names}
    rows = [_lock_row(info, lines.get(subject_of(info.name).address, ())) for info in shown if info.name not in waiting]

    # Nobody holds a barrier, for example.
    listed = {subject_of(info.name).address for info in shown if info.name not in waiting}
    rows += ((printable(line), "", "", "", len(waiters)) for line, waiters in lines.items() if line not in listed)
    table = Table(("LOCK", "HOLDER", "HELD", "LEFT", "WAITERS"), rows, breakable=("LOCK", "HOLDER"))
    session.print(
        lambda: {"locks": [_lock_json(info) | ({"waits": True} if info.name in waiting else {}) for info in shown]},
        [table],
    )


async def _waiters_of(client: Client, recipe: Subject) -> list[bytes]:
    """Return the names of the locks of those contenders that a recipe has not admitted."""
    try:
        owners = {info.name: info.holder for info in await client.locks(recipe.address) if info.HasField("holder")}
        rows = [row async for row in client.range(prefix=recipe.address)]
    except PermissionDenied:
        warn(
            f"you cannot read the keys of the {recipe.recipe} {printable(recipe.name)}, so its holders include waiters"
        )
        return []

    line = in_joining_order(recipe.address, rows, owners)
    keys = [row.key for row in line]
    return keys[recipe.admitted(keys, line[0].value) :] if line else []


def _lock_row(info: LockInfo, waiters_in_line: Sequence[bytes]) -> tuple[object, ...]:
    name = printable(info.name)
    if not info.HasField("holder"):
        return name, "", "", "", info.waiter_count
    holder = info.holder
    waiters = info.waiter_count + len(waiters_in_line)
    return name, _owner_name(holder), seconds(holder.held_ms), seconds(holder.remaining_ms), waiters


@click.command("lock-info")
@name_argument
@pass_session
def lock_info(session: Session, name: str) -> int:
    """Show the holder and waiters of a lock.

    The most recent holders of the lock NAME are also shown. The command exits with code 1 if the lock is not held and
    was not held recently.

    \b
    Example:
      ostraka lock-info backup
    """
    info = session.run(lambda client: client.lock(os.fsencode(name)).info())
    rows = [_owner_row("holds", info.holder)] if info.HasField("holder") else []
    rows += [_owner_row(f"waits, {place}.", waiter) for place, waiter in enumerate(info.waiters, 1)]
    rows += [_owner_row("lost it" if past.lost else "released", past) for past in info.past]
    session.print(_lock_json(info), [Table(("", "WHO", "TOKEN", "WAITED", "HELD", "LEFT"), rows, breakable=("WHO",))])
    return Exit.OK if info.revision else Exit.ABSENT


def _owner_row(state: str, owner: LockOwner) -> tuple[object, ...]:
    held = seconds(owner.held_ms) if owner.token else ""  # A waiter has no token yet.
    left = seconds(owner.remaining_ms) if owner.remaining_ms else ""
    return state, _owner_name(owner), owner.token or "", seconds(owner.waited_ms), held, left


@click.command()
@name_argument
@click.option("--reason", default="", callback=_valid_utf8, help="Reason to record in the log of the shard's leader.")
@pass_session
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
    session.print({"released": released}, "released" if released else "nobody held it")
    return Exit.OK if released else Exit.ABSENT


def _lock_json(info: LockInfo) -> dict[str, Any]:
    """Return a lock as JSON. Each token also appears as a string, because many parsers round integers above 2**53."""
    document: dict[str, Any] = as_json(info)
    for owner in (document["holder"], *document["waiters"], *document["past"]):
        if owner is not None:  # A free lock has no holder.
            owner["token_string"] = str(owner["token"])
    return document


def _owner_name(owner: LockOwner) -> str:
    return printable(owner_name(owner.by))
