"""Requests a change of the cluster's nodes or placement, and displays it until it is complete.

A request only *records* a change, and the cluster then carries it out, even if the command exits. The response has the
*plan*, which lists the moves of replicas. Repeating the command resumes the display of the same change.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import click

from ostraka._protocol.health.reports import groups_named
from ostraka._util.clock import BootClock, Clock
from ostraka.errors import ChangeIncomplete, OstrakaError
from ostraka.v1.cluster_pb2 import Node
from ostraka_cli.common.output.console import note, printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.nodes import completed_fraction, move_json, move_lines, obstacles, progress_line
from ostraka_cli.common.output.phrases import counted, duration
from ostraka_cli.common.output.placement import leader_share, preference, unused_nodes
from ostraka_cli.common.output.progress import status_display
from ostraka_cli.common.parameters import Seconds, stacked
from ostraka_cli.common.session import Session
lazy from ostraka.aio import Client
lazy from ostraka.v1.cluster_pb2 import ChangeResponse, NodesResponse

STALLED_S = 3.0
"""A change that has made no progress for this time is displayed with its obstacle."""
PLAN_LINES_MAX = 8
"""The number of lines of a plan that are shown, except in a dry run."""

change_options = stacked(
    click.option("--dry-run", is_flag=True, help="Check the change and show its plan, but change nothing."),
    click.option("--no-wait", is_flag=True, help="Exit as soon as the change is recorded."),
    click.option(
        "--wait-timeout",
        type=Seconds(min=0, min_open=True),
        metavar="SECONDS",
        help="Exit with 5 if the change is not complete after this duration, such as 90 or 10min. It still continues.",
    ),
)


class _Wording(NamedTuple):
    """The words for one changed setting, which become parts of the goal, the result and the command of a `Change`."""

    goal: str
    result: str
    option: str


type Request = Callable[[Client, bool], Awaitable[ChangeResponse]]


@dataclass(frozen=True, slots=True)
class Change:
    """A request for a change of the nodes or the placement, and the words with which the command reports it."""

    request: Request
    """Sends the request without waiting. The second argument makes it a dry run."""
    goal: str
    """What the request does, such as "replace n2 with n4"."""
    result: str
    """The state after the change, such as "n4 has replaced n2"."""
    command: str
    """The command that resumes the display."""
    summary: Callable[[NodesResponse], str] | None = None
    """Describes the cluster after the change."""
    has_moves: bool = True
    """Whether the moves in the response are the plan of this change."""

    @classmethod
    def adding(cls, *names: str) -> Change:
        def summary(report: NodesResponse) -> str:
            shares = (f"{name if len(names) > 1 else 'it'} stores {_stored_shards(name, report)}" for name in names)
            return f"{', '.join(shares)}; {_cluster_size(report)}"

        listed = ", ".join(names)
        return cls(
            request=lambda client, dry_run: _add_nodes(client, names, dry_run),
            goal=f"add {listed}",
            result=f"{listed} {'are' if len(names) > 1 else 'is'} active",
            command=f"ostraka node add {' '.join(names)}",
            summary=summary,
        )

    @classmethod
    def replacing(cls, old: str, new: str | None = None) -> Change:
        if new in (None, old):
            goal = f"replace {old}"
            result = f"{old} is replaced"
            command = f"ostraka node replace {old}"
        else:
            goal = f"replace {old} with {new}"
            result = f"{new} has replaced {old}, whose data directory can be deleted"
            command = f"ostraka node replace {old} {new}"

        return cls(
            request=lambda client, dry_run: client.replace_node(old, new, dry_run=dry_run, wait=False),
            goal=goal,
            result=result,
            command=command,
            summary=_cluster_size,
        )

    @classmethod
    def removing(cls, names: Sequence[str], *, cancel: bool) -> Change:
        listed = ", ".join(names)
        verb, directories = ("are", "their data directories") if len(names) > 1 else ("is", "its data directory")
        state = "active" if cancel else f"removed, and {directories} can be deleted"
        return cls(
            request=lambda client, dry_run: client.remove_nodes(names, cancel=cancel, dry_run=dry_run, wait=False),
            goal=f"cancel the removal of {listed}" if cancel else f"remove {listed}",
            result=f"{listed} {verb} {state}",
            command=f"ostraka node remove {' '.join(names)}" + (" --cancel" if cancel else ""),
            summary=_cluster_size,
        )

    @classmethod
    def draining(cls, name: str, seconds: float | None) -> Change:
        def summary(report: NodesResponse) -> str:
            left_ms = max((node.drain_left_ms for node in report.nodes if node.node == name), default=0)
            return f"the drain ends in {duration(round(left_ms / 1000) + 1)}, or with `ostraka node undrain {name}`"

        return cls(
            request=lambda client, dry_run: client.drain_node(name, seconds, dry_run=dry_run, wait=False),
            goal=f"drain {name}",
            result=f"{name} leads no shard and can be stopped",
            command=f"ostraka node drain {name}" + ("" if seconds is None else f" --for {seconds:.12g}"),
            summary=summary,
            has_moves=False,
        )

    @classmethod
    def undraining(cls, name: str) -> Change:
        return cls(
            request=lambda client, dry_run: client.undrain_node(name, dry_run=dry_run),
            goal=f"end the drain of {name}",
            result=f"{name} is not drained and can lead shards",
            command=f"ostraka node undrain {name}",
            has_moves=False,
        )

    @classmethod
    def moving(cls, shard: int, old: str, new: str) -> Change:
        return cls(
            request=lambda client, dry_run: client.move_replica(shard, old, new, dry_run=dry_run, wait=False),
            goal=f"move {groups_named([shard])} from {old} to {new}",
            result=f"{groups_named([shard])} has moved from {old} to {new}",
            command=f"ostraka move {shard} {old} {new}",
            summary=lambda report: "its replicas are on " + ", ".join(_voters(shard, report)),
            has_moves=False,
        )

    @classmethod
    def configuring(cls, replicas: int | None, *, allow_lower: bool, paused: bool | None) -> Change:
        parts = []
        if replicas is not None:
            goal = f"set the replication factor to {replicas}"
            option = f"--replicas {replicas}" + (" --yes" if allow_lower else "")
            parts.append(_Wording(goal, f"the replication factor is {replicas}", option))
        if paused:
            parts.append(_Wording("pause automatic placement", "automatic placement is paused", "--pause"))
        elif paused is not None:
            parts.append(_Wording("run automatic placement again", "automatic placement is running", "--resume"))

        return cls(
            request=lambda client, dry_run: client.configure_placement(
                replicas=replicas, allow_lower=allow_lower, paused=paused, dry_run=dry_run, wait=False
            ),
            goal=" and ".join(part.goal for part in parts),
            result=", and ".join(part.result for part in parts),
            command="ostraka placement " + " ".join(part.option for part in parts),
        )

    @classmethod
    def preferring(cls, zones: Sequence[str]) -> Change:
        option = f"--prefer-leaders {','.join(zones)}" if zones else "--no-prefer-leaders"
        return cls(
            request=lambda client, dry_run: client.prefer_leaders(zones, dry_run=dry_run, wait=False),
            goal=f"make {preference(zones)}",
            result=preference(zones),
            command=f"ostraka placement {option}",
            summary=leader_share if zones else None,
            has_moves=False,
        )


def run_change(
    session: Session,
    change: Change,
    *,
    dry_run: bool = False,
    no_wait: bool = False,
    wait_timeout: float | None = None,
    warn: bool = True,
) -> None:
    """Request the change, wait for it unless this is a dry run or `no_wait` is true, and print the result."""
    if no_wait and wait_timeout is not None:
        raise click.UsageError("specify either --no-wait or --wait-timeout, not both")

    async def work(client: Client) -> tuple[ChangeResponse, NodesResponse | None]:
        # Until the response arrives, it is unknown whether the cluster has recorded the change.
        note_on_interrupt = None if dry_run else "The change may have been recorded"
        try:
            response = await change.request(client, dry_run)
            note_on_interrupt = "The change continues in the cluster"
            if not change.has_moves:
                del response.moves[:]
            if warn:
                for warning in response.warnings:
                    note(f"Warning: {warning}")
            if dry_run or no_wait:
                return response, None

            _announce(change, response)
            return response, await _follow(client, response, wait_timeout)
        except asyncio.CancelledError:
            if note_on_interrupt is not None:
                note(f"{note_on_interrupt}. To follow it again, run `{change.command}`.")
            raise

    response, final = session.run(work)
    _print_result(session, change, response, final, dry_run=dry_run)


def _print_result(
    session: Session, change: Change, response: ChangeResponse, final: NodesResponse | None, *, dry_run: bool
) -> None:
    """Print the outcome. `final` has the nodes after the change, or is None if the command has not waited for it."""
    document = as_json(response) | {"dry_run": dry_run, "complete": final is not None}
    if not response.draining:
        document["draining"] = None
    if response.HasField("requested"):
        document["requested"] = move_json(response.requested)
    document["moves"] = [move_json(move) for move in response.moves]

    if dry_run:
        plan = _plan(response) if change.has_moves else []
        lines = [f"dry run: would {change.goal}", *plan]
    elif final is None:
        lines = [f"recorded: {change.goal}; `ostraka placement` shows the progress"]
    else:
        lines = [change.result + ("" if change.summary is None else f"; {change.summary(final)}")]
    session.print(document, "\n".join(map(printable, lines)))

    if final is not None and response.joining and (unused := unused_nodes(final)):
        note(printable(f"Note: {'. '.join(unused)}."))


async def _add_nodes(client: Client, names: Sequence[str], dry_run: bool) -> ChangeResponse:
    """Admit nodes one after the other, and return one response for all. Several nodes first get a dry run each."""
    if len(names) == 1:
        return await client.add_node(names[0], dry_run=dry_run, wait=False)

    responses = [await client.add_node(name, dry_run=True, wait=False) for name in names]
    if dry_run:
        return _combined(names, responses, dry_run=True)

    responses = []
    for name in names:
        try:
            responses.append(await client.add_node(name, wait=False))
        except OstrakaError as error:
            if not responses:
                raise
            added = ", ".join(names[: len(responses)])
            raise ChangeIncomplete(
                f"the cluster has admitted {added}, but adding {name} failed: {error.why}"
            ) from error
    return _combined(names, responses, dry_run=False)


def _combined(names: Sequence[str], responses: Sequence[ChangeResponse], *, dry_run: bool) -> ChangeResponse:
    """Merge the responses for several added nodes into the last one, and return that."""
    *earlier, combined = responses
    combined.joining[:0] = [node for response in earlier for node in response.joining]
    combined.changed = any(response.changed for response in responses)

    # Only the warnings about a node are kept. The others describe the cluster, and the last response supersedes them.
    node_warnings: list[str] = []
    for name, response in zip(names, earlier, strict=False):
        node_warnings += [text for text in response.warnings if f"node {name} " in text]
    combined.warnings[:0] = node_warnings

    if dry_run:
        combined.moves.extend(move for response in earlier for move in response.moves if move not in combined.moves)
        combined.warnings.insert(0, "a dry run plans for each node as if it were added alone")
    return combined


def _announce(change: Change, response: ChangeResponse) -> None:
    """Show the goal and the plan of a change, unless it neither moves a replica nor changes the set of nodes."""
    changes_nodes = response.changed and bool(response.joining or response.leaving)
    if not response.moves and not changes_nodes:
        return

    note(f"{'Starting' if response.changed else 'Continuing'} to {change.goal}.")
    plan = _plan(response)
    if len(plan) > PLAN_LINES_MAX:
        plan[PLAN_LINES_MAX - 1 :] = [f"  ... {len(response.moves)} moves in all; see `ostraka placement`"]
    for line in plan:
        note(line)


class _Completion:
    """Tracks the highest completed fraction of a change, so that its progress bar never moves back."""

    def __init__(self, clock: Clock) -> None:
        self.fraction = 0.0
        self._clock = clock
        self._advanced_at = clock.now()

    def record(self, fraction: float) -> None:
        if fraction > self.fraction:
            self.fraction = fraction
            self._advanced_at = self._clock.now()

    def is_stalled(self) -> bool:
        return self._clock.now() >= self._advanced_at + STALLED_S


async def _follow(client: Client, response: ChangeResponse, timeout: float | None) -> NodesResponse:
    """Show the progress of a change, and return the cluster's nodes once it is complete."""
    clock = BootClock()
    completion = _Completion(clock)
    with status_display(clock) as show:

        def progress(report: NodesResponse) -> None:
            completion.record(completed_fraction(response, report))
            show(completion.fraction, progress_line(response, report, is_stalled=completion.is_stalled()))

        return await client.wait_for_change(response, progress=progress, wait_timeout=timeout)


def _plan(response: ChangeResponse) -> list[str]:
    possible = [move for move in response.moves if not move.blocked]
    blocked = [move for move in response.moves if move.blocked]
    lines = [*obstacles(blocked), *move_lines(possible)] or ["no replicas move"]
    return [f"  {line}" for line in lines]


def _voters(shard: int, report: NodesResponse) -> list[str]:
    return sorted(name for entry in report.shards if entry.shard == shard for name in entry.voters)


def _stored_shards(name: str, report: NodesResponse) -> str:
    replicas = sum(node.replicas for node in report.nodes if node.node == name and node.state == Node.ACTIVE)
    shards = report.groups - 1  # The system group is not a shard.
    return f"{replicas} of {counted(shards, 'shard')}"


def _cluster_size(report: NodesResponse) -> str:
    nodes = [node for node in report.nodes if node.state == Node.ACTIVE]
    leaving = [node.node for node in report.nodes if node.state == Node.LEAVING]
    text = f"the cluster has {counted(len(nodes), 'node')}"
    if leaving:
        verb = "are" if len(leaving) > 1 else "is"
        text += f", and {', '.join(leaving)} {verb} still leaving"
    return text
