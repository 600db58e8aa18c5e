"""A renewal returns what `Lessor.predict_renewal` has predicted."""

from random import Random

import pytest

from ostraka.v1.exchange_pb2 import Actor, Command
from ostraka_server.base.levels import HIGHEST
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import entry
from tests.server.rules.machine.random_requests import IDS, KEYS, Requests
from tests.server.rules.machine.splitting import split_shard


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(5))
def test_a_prediction_holds_in_random_states(seed):
    random, machine, predicted = Random(seed), empty(), 0
    requests, time_ms = Requests(random, machine), 1000
    for number in range(200):
        if number == 100:
            split_shard(machine, 2, KEYS[-2])
        command = Command(**requests.one("grant", "grant", "acquire", "leased_put", "renew", "release"))
        command.actor.user = random.choice(["ada", "ada", ""])
        apply(machine, entry(command, group_ms=time_ms, level=HIGHEST))

        time_ms += random.choice([0, 10, 100])
        ids, actor = random.sample(IDS, random.choice([1, 1, 2])), Actor(user="ada", enforced=random.random() < 0.5)
        left = [machine.lessor.predict_remaining(each, actor, time_ms, {}) for each in ids]
        if None not in left:
            numbers = machine.lessor.predict_renewal(ids, left)
            renewal = Command(renew={"key": KEYS[0], "leases": ids}, actor=actor)
            (result,) = apply(machine, entry(renewal, group_ms=time_ms, level=HIGHEST))
            assert result.numbers == numbers
            predicted += all(left)
    assert predicted > 10
