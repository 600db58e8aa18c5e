"""Bugs in the work queue."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from ostraka.recipes import queue_claims
from ostraka.txn import Delete, Txn, exists
from tests.simulation.mutants.mutant import Patches


def ack_ignores_owner() -> Patches:
    """An acknowledgement or a release needs only some claim on the job, and not the worker's own."""

    class AnyOwner:
        def __init__(self, claim: bytes) -> None:
            self._claim = claim

        def __eq__(self, owner: object) -> Any:
            return exists(self._claim)

        __hash__ = None  # type: ignore[assignment]

    return [patch.object(queue_claims, "value", AnyOwner)]


def release_deletes_job() -> Patches:
    """A release deletes the job together with its claim."""
    original = queue_claims._releasing

    def releasing(job: bytes, owner: bytes) -> Txn:
        txn = original(job, owner)
        return Txn(txn.compares, then=[*txn.then, Delete(job)])

    return [patch.object(queue_claims, "_releasing", releasing)]
