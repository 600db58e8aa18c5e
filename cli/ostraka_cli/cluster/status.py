"""The `ping`, `status` and `health` commands, which report whether the cluster is healthy."""

from collections.abc import Callable, Iterator
from math import ceil

import click

from ostraka._protocol.health.links import list_links
from ostraka._protocol.health.reports import by_name, has_only_voters, is_running
from ostraka._protocol.health.survey import SYSTEM_GROUP, Survey
from ostraka._protocol.health.verdict import Health, Verdict, verdict_before_restart, verdict_of, verdict_without_survey
from ostraka._util.clock import BootClock, Clock
from ostraka.errors import OstrakaError, Retryable
from ostraka_cli.cluster.health import verdict_json, verdict_text
from ostraka_cli.cluster.survey import survey
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import note, printable
from ostraka_cli.common.output.messages import as_json
from ostraka_cli.common.output.nodes import nodes_json, notes
from ostraka_cli.common.output.phrases import duration, numbers
from ostraka_cli.common.output.printer import Note, Report, Table
from ostraka_cli.common.parameters import Seconds
from ostraka_cli.common.session import Session, pass_session
lazy from ostraka.aio import Client
lazy from ostraka.v1.cluster_pb2 import MembersResponse, StatusResponse

NODE_COLUMNS = ("NODE", "ADDRESS", "STATE", "LEADS SHARDS", "VERSION", "UPTIME", "REPLICAS")
REPLICA_COLUMNS = (
    "NODE",
    "ADDRESS",
    "STATE",
    "GROUP",
    "ROLE",
    "LEADER",
    "BALLOT",
    "DECIDED",
    "APPLIED",
    "CHECKPOINT",
    "REVISION",
    "VERSION",
    "LEVEL",
)
LINK_COLUMNS = ("FROM", "TO", "STATE", "ROUND TRIP", "BACKLOG")
EXITS = {Health.HEALTHY: Exit.OK, Health.DEGRADED: Exit.DEGRADED, Health.UNAVAILABLE: Exit.UNAVAILABLE}

POLL_S = 0.5
"""The pause between two checks of `health --wait`."""
LAST_REQUEST_S = 1.0
"""The minimum request timeout of `health --wait`, so that a working node is not reported as down at the deadline."""


@click.command()
@pass_session
def ping(session: Session) -> None:
    """Check that the cluster responds.

    The command prints the time until the response, which includes connecting. It exits with code 3 if there is no
    response within --timeout. Use `ostraka health` to check every node and shard.

    \b
    Examples:
      ostraka ping
      ostraka ping --timeout 30 && ./start-service
    """
    seconds = session.run(lambda client: client.ping())
    session.print({"seconds": round(seconds, 6)}, f"response in {seconds * 1000:.1f} ms")


@click.command()
@click.option("--replicas", is_flag=True, help="Show the replication state of every replica, for troubleshooting.")
@click.option("--links", is_flag=True, help="Show the round trip and the backlog of every link between two nodes.")
@pass_session
def status(session: Session, replicas: bool, links: bool) -> None:
    """Show the health of the cluster and its nodes.

    The first line says whether the cluster is healthy, degraded or unavailable, as `ostraka health` does. Any problems
    and warnings follow, and then a table of the nodes. The exit code is 0 if any node responds, so use `ostraka health`
    in scripts.

    Unless every node stores every shard, a REPLICAS column counts the shards on each node. Pending, leaving and drained
    nodes and remaining moves are listed below the table.

    With --links, a second table has a row for each direction of each link. Links that are down come first, and then
    the busy ones, on which at least 64 KiB wait to be sent. The round trip is the shortest of the last minute.

    \b
    Examples:
      ostraka status
      ostraka status --replicas
      ostraka status --links
      ostraka --endpoints db1:7401 status --json
    """
    found = session.run(lambda client: _survey_with_retry(client, BootClock(), session.timeout))
    nodes = [_node_json(node, address, response) for node, address, response in found.nodes]
    membership = nodes_json(found.report) if found.report.nodes else None
    document = verdict_json(verdict_of(found)) | {"nodes": nodes, "membership": membership}
    session.print(document, _report(found, replicas, links))


def _report(found: Survey, replicas: bool, links: bool) -> Report:
    yield verdict_text(verdict_of(found))
    yield ""
    if replicas:
        yield Table(REPLICA_COLUMNS, _replica_rows(found), breakable=())
    else:
        hidden = ("REPLICAS",) if has_only_voters(found.report) else ()
        yield Table(NODE_COLUMNS, _node_rows(found), breakable=("LEADS SHARDS",), hidden=hidden)

    changes = [printable(note) for note in notes(found.report)]
    if changes:
        yield ""
        yield from changes

    drained = {node.node for node in found.report.nodes if node.drained}
    for node, _, response in found.nodes:
        if not isinstance(response, OstrakaError) and response.declines_shards and node not in drained:
            causes = "its disk is full or slow, it has lost files, or its shards were transferred manually"
            yield Note(f"{node} takes no shards: {causes}")
    if links:
        yield from _links_report(found)


def _links_report(found: Survey) -> Report:
    if len(found.nodes) == 1:
        yield Note("A cluster with one node has no links.")
        return

    statuses = {node: response for node, _, response in found.nodes if not isinstance(response, OstrakaError)}
    rows = []
    for link in list_links(statuses):
        round_trip = "unknown" if link.round_trip_ms is None else f"{link.round_trip_ms:.1f} ms"
        rows.append((link.sender, link.receiver, link.state, round_trip, f"{ceil(link.unsent_bytes / 1024):,} KiB"))
    if rows:
        yield ""
        yield Table(LINK_COLUMNS, rows, breakable=("FROM", "TO"))

    with_links = {node for node, response in statuses.items() if response.links}
    missing = ", ".join(entry.node for entry in found.nodes if entry.node not in with_links)
    if missing:
        yield Note(f"The links from {missing} are missing, because these nodes did not report any.")


@click.command()
@click.option(
    "--wait",
    type=Seconds(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Keep checking until the cluster is healthy, for at most this duration, such as 90 or 5min.",
)
@click.option(
    "--before-restart",
    is_flag=True,
    help="Also require that every node would start again. Use this before you restart a node.",
)
@pass_session
def health(session: Session, wait: float, before_restart: bool) -> Exit:
    """Check that the cluster is healthy, or wait until it is.

    The cluster is healthy if every node responds and is ready, every shard has a leader, and no replica has diverged.
    It is then safe to stop one node of a cluster that has three or more. The command prints a verdict and any problems.
    It is also degraded while a shard has fewer running replicas than it should, or a disk is full, slow or hung.

    Warnings, such as long syncs, a wrong clock or a certificate near its expiry, are printed too. They change neither
    the verdict nor the exit code, and --wait does not wait for them to end. With --before-restart, the warning that a
    node would not start again, for example because its configuration is invalid, makes the cluster degraded.

    \b
    Exit codes:
      0  healthy
      7  degraded: there is a problem, but every shard has a leader
      3  unavailable: a shard has no leader, or no node responds
      4  unknown: access control is on, and the caller lacks the permission monitor

    \b
    Examples:
      ostraka health
      ostraka health --json
      ostraka health --before-restart --wait 5min && ssh db1 systemctl restart ostraka
    """

    def on_wait(verdict: Verdict) -> None:
        note(f"Waiting; the cluster is {verdict_text(verdict)}")

    verdict = session.run(
        lambda client: check(client, BootClock(), wait, session.timeout, on_wait, before_restart=before_restart),
        reports_outages=wait > 0,
    )
    session.print(verdict_json(verdict), [verdict_text(verdict)])
    return EXITS[verdict.health]


async def check(
    client: Client,
    clock: Clock,
    wait: float,
    timeout: float,
    on_wait: Callable[[Verdict], None],
    *,
    before_restart: bool = False,
) -> Verdict:
    """Check the cluster until it is healthy or `wait` seconds have passed, and return the last verdict.

    `on_wait` is called before a pause if the summary has changed. Errors that a retry cannot fix are raised.
    """
    deadline = clock.now() + wait
    reported = ""
    known_members: MembersResponse | None = None

    def request_timeout() -> float:
        return min(timeout, max(deadline - clock.now(), LAST_REQUEST_S))

    while True:
        try:
            if wait:
                found = await survey(client, request_timeout, known_members)
            else:
                found = await _survey_with_retry(client, clock, timeout)
        except Retryable as error:
            verdict = verdict_without_survey(error)
        else:
            known_members = found.members
            verdict = verdict_before_restart(found) if before_restart else verdict_of(found)

        if verdict.health is Health.HEALTHY:
            return verdict
        if verdict.summary != reported and clock.now() < deadline:
            reported = verdict.summary
            on_wait(verdict)

        left_s = deadline - clock.now()
        if left_s <= 0:
            return verdict
        await clock.sleep(min(POLL_S, left_s))


async def _survey_with_retry(client: Client, clock: Clock, timeout: float) -> Survey:
    """Survey the cluster, and again if a leader is missing. An election may have been in progress."""
    found = await survey(client, lambda: timeout)
    if found.lacks_leader():
        await clock.sleep(POLL_S)
        found = await survey(client, lambda: timeout, found.members)
    return found


def _node_json(node: str, address: str, response: StatusResponse | OstrakaError) -> dict[str, object]:
    if isinstance(response, OstrakaError):
        return {"node": node, "client_address": address, "up": is_running(response), "error": str(response)}
    return {"node": node, "client_address": address, "up": True} | as_json(response) | {"release": response.version}


def _row(columns: tuple[str, ...], **cells: object) -> tuple[object, ...]:
    """Return a table row in which only the named columns are filled."""
    return tuple(cells.get(column, "") for column in columns)


def _node_rows(found: Survey) -> Iterator[tuple[object, ...]]:
    states = found.states
    leaders = found.leaders
    diverged = {replica.node for replica in found.mismatches() if replica.outvoted}
    replica_counts = {name: node.replicas for name, node in by_name(found.report).items()}
    for node, address, response in found.nodes:
        replicas = replica_counts.get(node, "")
        if isinstance(response, OstrakaError):
            yield _row(NODE_COLUMNS, NODE=node, ADDRESS=address, STATE=states[node], REPLICAS=replicas)
            continue

        faults = ", ".join(problem.kind.replace("_", " ") for problem in response.problems if not problem.warning)
        if node in diverged:
            state = "diverged"
        elif faults:
            state = faults
        else:
            state = states[node]

        led = sorted(shard for shard, leader in leaders.items() if leader == node and shard != SYSTEM_GROUP)
        uptime = duration(response.uptime_ms // 1000)
        yield node, address, state, numbers(led) or "none", response.version, uptime, replicas


def _replica_rows(found: Survey) -> Iterator[tuple[object, ...]]:
    states = found.states
    diverged = {(replica.group, replica.node) for replica in found.mismatches() if replica.outvoted}
    for node, address, response in found.nodes:
        if isinstance(response, OstrakaError) or not response.replicas:
            version = "" if isinstance(response, OstrakaError) else response.version
            yield _row(REPLICA_COLUMNS, NODE=node, ADDRESS=address, STATE=states[node], VERSION=version)
            continue
        for replica in response.replicas:
            yield (
                node,
                address,
                "diverged" if (replica.group, node) in diverged else states[node],
                replica.group,
                replica.role,
                replica.leader_node or "none",
                replica.ballot_round,
                replica.decided_through,
                replica.applied_slot,
                replica.checkpoint_slot,
                replica.revision,
                response.version,
                replica.feature_level or "",
            )
