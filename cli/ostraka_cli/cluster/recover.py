"""The `recover` command, which lets a cluster continue after it has permanently lost a quorum."""

import click

from ostraka._core.state.base import core_of
from ostraka._transport import Method
from ostraka.errors import OutcomeUnknown, Retryable
from ostraka.v1.recovery_pb2 import GroupRecovery, RecoverRequest, RecoverResponse, RecoveryPlan
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output.access import time_of
from ostraka_cli.common.output.console import note, printable
from ostraka_cli.common.output.printer import Report, Table
from ostraka_cli.common.parameters import valid_name
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.aio import Client

RECOVER = Method("/ostraka.v1.Recovery/Recover", RecoverResponse)

TIMEOUT_S = 15.0
"""The minimum timeout of a request, which waits for the lost nodes to respond and for elections to end."""

POLL_S = 0.2


@click.command()
@click.option(
    "--lost",
    type=valid_name,
    metavar="NAME...",
    multiple=True,
    required=True,
    help="The nodes that will never return. Every other node must be running.",
)
@click.argument("more_lost", type=valid_name, metavar="--lost NAME...", nargs=-1)
@click.option("--confirm", metavar="PLAN_ID", default="", help="Execute the plan with this ID. This is irreversible.")
@click.option("--accept-empty", is_flag=True, help="Let a shard of which no copy has survived continue without keys.")
@pass_session
def recover(
    session: Session, lost: tuple[str, ...], more_lost: tuple[str, ...], confirm: str, accept_empty: bool
) -> None:
    """Recover from the permanent loss of a quorum.

    This can lose acknowledged writes. Use it only if the nodes in --lost NAME... cannot be started again. Without
    --confirm, the command prints a plan and changes nothing. With --confirm, it starts that plan and waits until it is
    finished. The nodes finish it even if the command is interrupted. See `ostraka docs recovery` for the procedure.

    \b
    Examples:
      ostraka recover --lost n2 n3
      ostraka recover --lost n2 n3 --confirm 3f9a1c07be
    """
    request = RecoverRequest(lost=[*lost, *more_lost], confirm=confirm, accept_empty=accept_empty)
    response = session.run(lambda client: _run(client, request, max(session.timeout, TIMEOUT_S)), reports_outages=True)
    is_finished = response.state == RecoverResponse.FINISHED
    report = _result_report(response.plan) if is_finished else _plan_report(response, request)
    session.print(_document(response), report)


async def _run(client: Client, request: RecoverRequest, timeout_s: float) -> RecoverResponse:
    """Send the request. If it confirms a plan, repeat it until the plan is finished, and report the progress."""
    response = await core_of(client).call(RECOVER, request, timeout_s, write=bool(request.confirm))
    reported = ""
    while request.confirm and response.state != RecoverResponse.FINISHED:
        progress = _progress(response)
        if progress != reported:
            note(progress)
            reported = progress

        await core_of(client).clock.sleep(POLL_S)
        try:
            response = await core_of(client).call(RECOVER, request, timeout_s)
        except Retryable as error:
            # A retryable error would mean that nothing was applied, but the first request has succeeded.
            raise OutcomeUnknown(f"the plan has started, so run the command again to follow it: {error.why}") from None
    return response


def _progress(response: RecoverResponse) -> str:
    if response.pending_shards:
        return f"waiting for {', '.join(map(_group_name, response.pending_shards))}"
    return "waiting for the system group to record the recovery"


def _plan_report(response: RecoverResponse, request: RecoverRequest) -> Report:
    plan = response.plan
    yield f"Plan {plan.id}\n  lost:      {', '.join(plan.lost) or 'already removed'}"
    yield f"  survivors: {', '.join(plan.survivors)}\n"
    rows = [
        (_group_name(group.shard), group.node, _source(group), group.last_slot, _loss(group)) for group in plan.groups
    ]
    yield Table(("GROUP", "SURVIVOR", "CONTINUES FROM", "SLOT", "MAY BE LOST"), rows)
    yield "\nWrites that a survivor has accepted are kept. Other groups are not changed."
    yield f"Revisions and fencing tokens of these groups jump by at least {plan.revision_jump}."
    yield "The lost nodes are removed permanently.\n"
    if response.state == RecoverResponse.RUNNING:
        yield f"This plan is already running, and is {_progress(response)}. To follow it, run:"
    else:
        yield "Nothing has been changed. To execute this plan, run:"
    options = f"--confirm {plan.id}" + (" --accept-empty" if request.accept_empty else "")
    yield f"  ostraka recover --lost {' '.join(request.lost)} {options}"


def _result_report(plan: RecoveryPlan) -> Report:
    groups = ", ".join(_group_name(group.shard) for group in plan.groups)
    yield f"Recovered {groups}. Removed {', '.join(plan.lost) or 'no further node'}."
    yield "Each has one copy until the cluster has made more: check `ostraka placement`, and add nodes if needed."


def _group_name(shard: int) -> str:
    return f"shard {shard}" if shard else "system group"


def _source(group: GroupRecovery) -> str:
    if group.source == GroupRecovery.EMPTY:
        return "no copy"
    return f"revision {group.revision}" + (f" of shard {group.parent}" if group.source == GroupRecovery.PARENT else "")


def _loss(group: GroupRecovery) -> str:
    is_system_group = group.shard == 0
    if group.source == GroupRecovery.EMPTY and not is_system_group:
        start = f'"{printable(group.start)}"' if group.start else "the first"
        end = f'before "{printable(group.end)}"' if group.end else "the last"
        return f"ALL KEYS from {start} to {end}"
    what = "changes of nodes and settings" if is_system_group else "writes"
    return f"{what} after {time_of(group.written_at_ms)}" if group.written_at_ms else f"all {what}"


def _document(response: RecoverResponse) -> dict[str, object]:
    plan = response.plan
    return {
        "plan_id": plan.id,
        "state": RecoverResponse.State.Name(response.state).lower(),
        "lost": list(plan.lost),
        "survivors": list(plan.survivors),
        "revision": plan.revision,
        "revision_jump": plan.revision_jump,
        "groups": [_group_document(group) for group in plan.groups],
    }


def _group_document(group: GroupRecovery) -> dict[str, object]:
    document: dict[str, object] = {
        "shard": group.shard,
        "node": group.node,
        "source": GroupRecovery.Source.Name(group.source).lower(),
        "parent": group.parent or None,
        "revision": group.revision,
        "written_at": time_of(group.written_at_ms) if group.written_at_ms else None,
        "last_slot": group.last_slot,
    }
    if group.start:
        document |= text_fields(start=group.start)
    if group.end:
        document |= text_fields(end=group.end)
    return document
