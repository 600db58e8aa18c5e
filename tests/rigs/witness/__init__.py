"""Checks a history against the order in which the store applied its commands.

That order is the witness: replaying it through a model must explain every result that the callers observed.
The check covers all keys together and always reaches a verdict, but it trusts that the order is the store's. Also run
`check_linearizable` on a sample, using `single_key_operations`.

    seen: Observations[Request, Answer] = Observations(clock.now)
    with seen.begin(process, Put(key, value)) as call:
        call.ok(Changed((await client.put(key, value)).revision))
    ...
    violation = check_witness(Keyspace(), seen.all(), [Decided(Put(key, value), 0), ...])
    assert violation is None, str(violation)
"""

from tests.rigs.witness._check import Decided, check_witness
from tests.rigs.witness._keyspace import Keyspace
from tests.rigs.witness._model import Model
from tests.rigs.witness._observation import Observation, Observations, OpenObservation
from tests.rigs.witness._requests import (
    Answer,
    Changed,
    Compare,
    Count,
    Delete,
    Done,
    Get,
    Put,
    Range,
    Request,
    Row,
    Txn,
    just_after,
)
from tests.rigs.witness._single_keys import single_key_operations
from tests.rigs.witness._violation import WitnessViolation

__all__ = [
    "Answer",
    "Changed",
    "Compare",
    "Count",
    "Decided",
    "Delete",
    "Done",
    "Get",
    "Keyspace",
    "Model",
    "Observation",
    "Observations",
    "OpenObservation",
    "Put",
    "Range",
    "Request",
    "Row",
    "Txn",
    "WitnessViolation",
    "check_witness",
    "just_after",
    "single_key_operations",
]
