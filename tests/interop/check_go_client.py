"""The recipes of etcd's Go client keep their invariants while the leader is killed. concurrency.go checks them."""

from subprocess import PIPE

import pytest

from tests.interop.programs import Programs
from tests.interop.store import Store


@pytest.mark.parametrize("scenario", ["mutex", "election", "stm", "watch"])
def test_the_recipe_survives_the_loss_of_the_leader(store: Store, programs: Programs, scenario: str) -> None:
    process = programs.start(scenario, "concurrency", scenario, *store.grpc, stdin=PIPE, stdout=PIPE)
    assert process.stdout.readline() == "ready\n"
    with store.leader_killed():
        store.put(f"/killed/{scenario}", "the remaining nodes accept writes")
    assert process.communicate("continue\n")[0] == "ok\n"
