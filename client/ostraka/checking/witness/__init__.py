"""Checks a history against the order in which the store applied its commands.

That order is the witness: replaying it through a model must explain every result that the callers observed.

    seen: Observations[Request, Answer] = Observations(clock.now)
    with seen.begin(process, Put(key, value)) as call:
        call.ok(Changed((await client.put(key, value)).revision))
    ...
    violation = check_witness(Keyspace(), seen.all(), [Decided(Put(key, value), 0), ...])
    assert violation is None, str(violation)
"""

from ostraka.checking.witness._check import Decided, check_witness
from ostraka.checking.witness._keyspace import Keyspace
from ostraka.checking.witness._model import Model
from ostraka.checking.witness._observation import Observation, Observations, OpenObservation
from ostraka.checking.witness._requests import (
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
from ostraka.checking.witness._single_keys import single_key_operations
from ostraka.checking.witness._violation import WitnessViolation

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
