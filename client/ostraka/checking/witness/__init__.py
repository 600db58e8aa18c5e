"""Checks a history against the order in which the store applied its commands.

That order is the witness: replaying it through a model must explain every result that the callers observed.

    seen: Observations[Request, Answer] = Observations(clock.now)
    with seen.begin(process, Put(key, value)) as call:
        call.ok(Changed((await client.put(key, value)).revision))
    ...
    violation = check_witness(Keyspace(), seen.all(), [Decided(Put(key, value), 0), ...])
    assert violation is None, str(violation)
"""

from __future__ import annotations

from .check import Decided, check_witness
from .keyspace import Keyspace
from .model import Model
from .observation import Observation, Observations, OpenObservation
from .requests import Answer, Changed, Compare, Count, Delete, Done, Get, Put, Range, Request, Row, Txn, just_after
from .single_keys import single_key_operations
from .violation import WitnessViolation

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
