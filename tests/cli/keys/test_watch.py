"""Tests the output, the stop conditions and the resume position of `ostraka watch` against a simulated cluster."""

import asyncio
import json
import re

import pytest

from ostraka._protocol.position import Position
from ostraka.errors import OstrakaError
from ostraka.txn import Put
from ostraka_cli.app import run
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Failure, Session, exit_code_of
from tests.cli.fakes import Outcome
from tests.simulation.stack.simulator import cluster as simulator

pytestmark = pytest.mark.simulation


async def nothing(client, cluster) -> None:
    pass


class Simulated(Session):
    """A session with a new one-node cluster. `before` runs before the command, and `during` starts 1 s after it."""

    def __init__(self, before, during) -> None:
        super().__init__()
        self.before, self.during = before, during

    def run(self, work, **options):
        results = []

        async def scenario(cluster) -> None:
            async def later() -> None:
                await cluster.sleep(1)
                await self.during(client, cluster)

            client = cluster.client()
            await self.before(client, cluster)
            changes = asyncio.create_task(later())
            try:
                results.append(await work(client))
            except OstrakaError as error:
                results.append(Failure(str(error), exit_code_of(error)))
            except Exception as error:
                results.append(error)
            changes.cancel()

        simulator.run(scenario, size=1)
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]


@pytest.fixture
def watch(capfdbinary):
    def watch(*arguments: str, before=nothing, during=nothing) -> Outcome:
        return Outcome(run(["watch", *arguments], Simulated(before, during)), *capfdbinary.readouterr())

    return watch


async def changes(client, cluster) -> None:
    """Make four changes under a/ at the revisions 2, 4 and 5."""
    await client.put("a/1", "one")
    await client.put("b", "outside")
    await client.txn(then=[Put("a/1", "two"), Put("a/2", "three")])
    await client.delete("a/1")


CHANGES = [b"put\ta/1\tone", b"put\ta/1\ttwo", b"put\ta/2\tthree", b"delete\ta/1"]


def resume_position(outcome: Outcome) -> str:
    return re.search(r"^To resume, .*--after (@\S+)$", outcome.err.decode(), re.MULTILINE)[1]


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--prefix a/", CHANGES),
        ("a/ --range-end a0", CHANGES),
        ("a/2", [CHANGES[2]]),
        ("--prefix a/ --only delete", [CHANGES[3]]),
        ("a/1 --prev", [CHANGES[0], b"put\ta/1\ttwo\tbefore: one", b"delete\ta/1\t\tbefore: two"]),
    ],
)
def test_the_selected_changes_are_printed(watch, arguments, expected) -> None:
    outcome = watch(*arguments.split(), "--idle", "3", during=changes)
    assert (outcome.code, outcome.out.splitlines()) == (Exit.OK, expected)


def test_an_event_is_one_line_whatever_its_bytes_are(watch) -> None:
    async def put(client, cluster) -> None:
        await client.put(b"k\t\xff", b"\0\n\x1b")

    arguments = ("--prefix", "", "--initial", "--limit", "1")
    assert watch(*arguments, before=put).out == b"put\tk\\x09\\xff\t\\x00\\x0a\\x1b\n"
    event = json.loads(watch(*arguments, "--json", before=put).out)
    assert (event["key_base64"], event["value"], event["initial"]) == ("awn/", "\0\n\x1b", True)


@pytest.mark.deep
def test_resuming_from_a_json_line_repeats_only_an_unfinished_revision(watch) -> None:
    lines = watch("--prefix", "a/", "--json", "--prev", "--limit", "4", during=changes).out.splitlines()
    events = list(map(json.loads, lines))
    assert events[3] == {
        "kind": "delete",
        "key": "a/1",
        "prev": {"key": "a/1", "value": "two", "create_revision": 2, "mod_revision": 4, "version": 2},
        "revision": 5,
        "initial": False,
        "more": False,
        "position": events[3]["position"],
    }
    assert [event["more"] for event in events] == [False, True, False, False]
    for event, first in zip(events, (1, 1, 3, 4), strict=True):
        resumed = watch("--prefix", "a/", "--after", event["position"], "--idle", "0", before=changes)
        assert resumed.out.splitlines() == CHANGES[first:]


@pytest.mark.deep
def test_a_limit_finishes_its_revision_so_that_resuming_repeats_nothing(watch) -> None:
    first = watch("--prefix", "a/", "--limit", "2", during=changes)
    second = watch("--prefix", "a/", "--after", resume_position(first), "--idle", "0", before=changes)
    assert (first.out.splitlines(), second.out.splitlines()) == (CHANGES[:3], CHANGES[3:])


def test_there_is_no_position_inside_the_initial_state(watch) -> None:
    outcome = watch("--prefix", "", "--initial", "--limit", "1", "--json", before=changes)
    assert json.loads(outcome.out)["position"] is None
    assert b"Stopped during the initial state" in outcome.err


def test_until_ends_the_watch_even_before_its_limit(watch) -> None:
    outcome = watch("--prefix", "a/", "--unordered", "--after", "2", "--until", "4", "--limit", "9", before=changes)
    assert (outcome.code, outcome.out.splitlines()) == (Exit.OK, CHANGES[1:3])


def test_a_wait_that_times_out_exits_with_3_and_a_current_position(watch) -> None:
    outcome = watch("other", "--limit", "1", "--idle", "5", during=changes)
    assert (outcome.code, outcome.out) == (Exit.UNAVAILABLE, b"")
    assert Position.parse(resume_position(outcome)).revisions == [5]


def test_an_outage_is_not_mistaken_for_idleness(watch) -> None:
    async def kill(client, cluster) -> None:
        cluster.must_lead.kill()

    outcome = watch("key", "--idle", "2", during=kill)
    assert outcome.code == Exit.UNAVAILABLE
    assert Position.parse(resume_position(outcome)).revisions == [1]


@pytest.mark.deep
def test_an_outage_and_its_end_are_reported_once(watch) -> None:
    async def outage(client, cluster) -> None:
        (node := cluster.must_lead).kill()
        await cluster.sleep(30)
        node.start()
        await cluster.sleep(10)
        await client.put("key", "back")

    outcome = watch("key", "--limit", "1", during=outage)
    interrupted, resumed, _ = outcome.err.decode().splitlines()
    assert outcome.out == b"put\tkey\tback\n"
    assert "is interrupted" in interrupted
    assert "has resumed" in resumed


def test_a_compacted_position_names_the_remedy(watch) -> None:
    async def compact(client, cluster) -> None:
        await changes(client, cluster)
        await client.compact(5)

    outcome = watch("a/1", "--after", "2", before=compact)
    assert (outcome.code, outcome.out) == (Exit.REFUSED, b"")
    assert b"with --initial and without --after" in outcome.err
    assert b"To resume" not in outcome.err


@pytest.mark.deep
@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("",),
        ("a", "--prefix", "a"),
        ("a", "--range-end", ""),
        ("b", "--range-end", "a"),
        ("a", "--until", "3"),
        ("a", "--initial", "--only", "delete"),
        ("a", "--exec", " "),
        ("a", "--after", "@truncated"),
        ("a", "--after", str(Position.at(1, b"x", b"y"))),
    ],
)
def test_invalid_arguments_are_a_usage_error(watch, arguments) -> None:
    assert watch(*arguments)[:2] == (Exit.USAGE, b"")
