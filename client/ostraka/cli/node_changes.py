"""Requests a change of the cluster's nodes and displays it until it is complete. `node` and `dev` both use this."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from ostraka.cli.output.console import printable
from ostraka.cli.output.messages import as_json
from ostraka.cli.output.nodes import completed_fraction, move_lines, progress_line
from ostraka.cli.output.phrases import counted
from ostraka.cli.output.progress import status_display
from ostraka.cli.session import Session
from ostraka.clock import BootClock
from ostraka.v1.cluster_pb2 import Node

if TYPE_CHECKING:
    from ostraka.aio import Client
    from ostraka.v1.cluster_pb2 import ChangeResponse, NodesResponse

STALLED_S = 3.0
"""A change that has made no progress for this time is displayed with its obstacle."""


@dataclass(frozen=True, slots=True)
class Change:
    """A request for a change of the nodes, and the words with which the command reports it."""

    request: Callable[[Client, bool], Awaitable[ChangeResponse]]
    """Sends the request without waiting. The second argument makes it a dry run."""
    goal: str
    """What the request does, such as "replace n2 with n4"."""
    result: str
    """The state after the change, such as "n4 has replaced n2"."""
    command: str
    """The command that resumes the display."""

    @classmethod
    def adding(cls, name: str) -> Change:
        return cls(
            lambda client, dry_run: client.add_node(name, dry_run=dry_run, wait=False),
            f"add {name}",
            f"{name} is active and has the data",
            f"ostraka node add {name}",
        )

    @classmethod
    def replacing(cls, old: str, new: str | None = None) -> Change:
        is_renamed = new not in (None, old)
        return cls(
            lambda client, dry_run: client.replace_node(old, new, dry_run=dry_run, wait=False),
            f"replace {old} with {new}" if is_renamed else f"replace {old}",
            f"{new} has replaced {old}, whose data directory can be deleted" if is_renamed else f"{old} is replaced",
            f"ostraka node replace {old}" + (f" {new}" if is_renamed else ""),
        )

    @classmethod
    def removing(cls, names: Sequence[str], *, cancel: bool) -> Change:
        listed = ", ".join(names)
        verb, directories = ("are", "their data directories") if len(names) > 1 else ("is", "its data directory")
        return cls(
            lambda client, dry_run: client.remove_nodes(names, cancel=cancel, dry_run=dry_run, wait=False),
            f"cancel the removal of {listed}" if cancel else f"remove {listed}",
            f"{listed} {verb} active" if cancel else f"{listed} {verb} removed, and {directories} can be deleted",
            f"ostraka node remove {' '.join(names)}" + (" --cancel" if cancel else ""),
        )


def run_change(
    session: Session,
    change: Change,
    *,
    dry_run: bool = False,
    wait: bool = True,
    wait_timeout: float | None = None,
    warn: bool = True,
) -> None:
    """Request the change, wait for it unless this is a dry run or `wait` is false, and print the result."""

    async def work(client: Client) -> tuple[ChangeResponse, NodesResponse | None]:
        state = "" if dry_run else "The change may have been recorded"
        try:
            response = await change.request(client, dry_run)
            state = "The change continues in the cluster"
            for warning in response.warnings if warn else ():
                _note(f"Warning: {warning}")
            if dry_run or not wait:
                return response, None
            return response, await _follow(client, change, response, wait_timeout)
        except asyncio.CancelledError:
            if state:
                _note(f"{state}. To follow it again, run `{change.command}`.")
            raise

    response, final = session.run(work)
    document = as_json(response) | {"dry_run": dry_run, "complete": final is not None}
    if dry_run:
        lines = [f"dry run: would {change.goal}", *_plan(response)]
    elif final is None:
        lines = [f"recorded: {change.goal}; `ostraka node list` shows the progress"]
    else:
        lines = [f"{change.result}; {_summary(final)}"]
    session.print(document, "\n".join(printable(line.encode()) for line in lines))


async def _follow(client: Client, change: Change, response: ChangeResponse, timeout: float | None) -> NodesResponse:
    if response.changed or response.moves:
        _note(f"{'Starting' if response.changed else 'Continuing'} to {change.goal}.")
        for line in _plan(response):
            _note(line)
    clock = BootClock()
    furthest, advanced_at = 0.0, clock.now()
    with status_display(clock) as show:

        def progress(report: NodesResponse) -> None:
            nonlocal furthest, advanced_at
            if (fraction := completed_fraction(response, report)) > furthest:
                furthest, advanced_at = fraction, clock.now()
            show(fraction, progress_line(response, report, is_stalled=clock.now() >= advanced_at + STALLED_S))

        return await client.wait_for_change(response, progress=progress, wait_timeout=timeout)


def _plan(response: ChangeResponse) -> list[str]:
    return [f"  voters of {line}" for line in move_lines(response.moves)] or ["  no voters change"]


def _summary(report: NodesResponse) -> str:
    nodes = [node for node in report.nodes if node.state == Node.ACTIVE]
    leaving = [node.node for node in report.nodes if node.state == Node.LEAVING]
    learners = [node.node for node in nodes if not node.votes]
    roles = f" (learner{'s' if len(learners) > 1 else ''}: {', '.join(learners)})" if learners else ""
    others = f", and {', '.join(leaving)} {'are' if len(leaving) > 1 else 'is'} still leaving" if leaving else ""
    return f"the cluster has {counted(len(nodes), 'node')}{roles}{others}"


def _note(text: str) -> None:
    click.echo(printable(text.encode()), err=True)
