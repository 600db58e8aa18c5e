"""The long computations of reports run in steps, and lists describe only the items that they may show."""

import asyncio
from collections import deque
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from ostraka._util.clock import next_turn
from ostraka.v1.cluster_pb2 import NodesRequest
from ostraka.v1.top_pb2 import TopRequest
from ostraka.v1.transaction_pb2 import Attempt, Staged
from ostraka_server.api.admin import status as handlers
from ostraka_server.replica.shard.reservations.contention import COUNTED_KEYS_MAX, Contention
from ostraka_server.routing.activity import ranking
from ostraka_server.routing.activity.records import KEYS_MAX, Outcome
from ostraka_server.routing.activity.sampler import Sample
from ostraka_server.routing.coordination.txn import resolver
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.machine.txn.staging import Commit
from ostraka_server.rules.placement.planner import STEP_MOVES
from ostraka_server.services.status import contended_keys
from ostraka_server.services.status.nodes import report_nodes
from ostraka_server.services.status.top import ClusterTop
from tests.rigs.clocks import ManualClock
from tests.server.rules.placement.model import Model


def transaction(number: int) -> Sample:
    keys = tuple(b"shop/%d/%d" % (number, index) for index in range(KEYS_MAX))
    return Sample(0.0, 1.0 + number % 7, "shop", f"10.0.0.1:{number}", keys, 100.0, Outcome.OK)


def test_top_ranks_in_steps_while_the_samples_change(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = deque(map(transaction, range(200)))
    request = TopRequest(local=True)
    monkeypatch.setattr(ranking, "STEP_NAMES", inf)
    undivided = finish(ranking.rank(samples, request))

    monkeypatch.setattr(ranking, "STEP_NAMES", 10 * KEYS_MAX)
    node: Any = SimpleNamespace(samples=samples)
    top = ClusterTop(node, node, node, ManualClock())

    async def count_iterations() -> int:
        report = asyncio.create_task(top.report(request, None))
        iterations = 0
        while not report.done():
            await next_turn()
            samples.append(transaction(iterations))
            iterations += 1
        assert report.result() == undivided
        return iterations

    # One pass over the keys takes 20 steps. A ranking selects them (which counts twice), groups them and orders them.
    # It also finds the heaviest key of the only user, host and prefix.
    assert asyncio.run(count_iterations()) >= 7 * 20


def test_a_long_plan_is_reported_in_steps_while_the_applicants_change() -> None:
    model = Model(founders=3, shards=128)
    for number in range(6):
        model.admit(f"new{number}")
    undivided = finish(report_nodes(model.view(), (), lambda name: True))

    steps = report_nodes(model.view(), model.applicants.values(), lambda name: True)
    status = SimpleNamespace(knows_other_nodes=True, nodes=lambda: steps)
    rpc: Any = SimpleNamespace(request=NodesRequest(), check_member=lambda: None, node=SimpleNamespace(status=status))

    async def count_iterations() -> int:
        report = asyncio.create_task(handlers.nodes(rpc))
        iterations = 0
        while not report.done():
            await next_turn()
            model.start(f"pending{iterations}")
            iterations += 1
        assert report.result() == undivided
        return iterations

    # The plan pauses after each full step, and there is a pause before and after the description of the shards.
    assert len(undivided.moves) == 4 * STEP_MOVES
    assert asyncio.run(count_iterations()) > 4 + 2


def test_only_the_most_contended_keys_of_each_shard_are_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    contention = Contention()
    keys = [b"key %d" % number for number in range(COUNTED_KEYS_MAX)]
    listed = keys[-contended_keys.CONTENDED_KEYS_MAX :]
    for key in keys + listed:
        contention.count_key(key, 0.0)
    group = Mock(leads=True, shard=1, **{"stats.contention": contention, "reservations.queues.waiters": len})
    candidate = Mock(wraps=contended_keys._Counted)
    monkeypatch.setattr(contended_keys, "_Counted", candidate)

    assert [each.key for each in contended_keys.contended_keys([group], 0.0)] == listed
    assert candidate.call_count == len(listed)


def test_only_the_oldest_unfinished_transactions_are_described(monkeypatch: pytest.MonkeyPatch) -> None:
    stages = {number: Mock(attempt=Attempt(number=number)) for number in range(0, 20, 2)}
    commits = {number: Commit(Attempt(number=number), [Staged(group=2)]) for number in range(1, 20, 2)}
    group = Mock(shard=1, **{"machine.staging.stages": stages, "machine.staging.commits": commits})
    first_seen = {number: -number for number in range(20)}
    leader = Mock(_clock=ManualClock(), _first_seen=first_seen, _led_groups=lambda: [group])
    leader._aged_records = lambda: resolver.TxnResolver._aged_records(leader)
    described = Mock(wraps=resolver.UnfinishedTransaction)
    monkeypatch.setattr(resolver, "UnfinishedTransaction", described)

    oldest = resolver.TxnResolver.unfinished(leader, 2)
    assert [(each.attempt.number, each.shards) for each in oldest] == [(19, [2]), (18, ())]
    assert described.call_count == 2
