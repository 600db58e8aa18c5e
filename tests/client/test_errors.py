"""The SDK's exceptions, and their mapping from the errors on the wire."""

import pickle
import traceback

import pytest

import ostraka
from ostraka import errors
from ostraka.errors import TABLE, OstrakaError, OutcomeUnknown, Permanent, Retryable, Status, from_wire, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Error

REASONS = [reason for reason in pb.Reason.values() if reason != pb.REASON_UNSPECIFIED]
CONCRETE = [*Retryable.__subclasses__(), *Permanent.__subclasses__(), OutcomeUnknown]
COMBINATIONS = [name for name, value in vars(errors).items() if name.startswith("_") and isinstance(value, type)]


@pytest.mark.parametrize("reason", REASONS, ids=pb.Reason.Name)
def test_every_reason_of_the_proto_has_one_row(reason: pb.Reason.ValueType) -> None:
    assert [row[0] for row in TABLE].count(reason) == 1


@pytest.mark.parametrize("kind", CONCRETE)
def test_every_exception_states_the_problem_and_the_remedy(kind: type[OstrakaError]) -> None:
    assert kind.__doc__
    text = str(kind("the disk is full (a1:1)"))
    assert text == f"{kind.what}: the disk is full (a1:1). {kind.remedy}"
    assert "what" in vars(kind) and "remedy" in vars(kind)  # Neither is inherited.


def test_no_exception_shows_a_private_name() -> None:
    kinds = [OstrakaError]
    for kind in kinds:
        kinds += kind.__subclasses__()
    assert not [kind for kind in kinds if kind.__module__ == errors.__name__ and kind.__name__.startswith("_")]


@pytest.mark.parametrize("name", COMBINATIONS)
def test_a_private_combination_appears_as_a_public_base_class_and_survives_pickling(name: str) -> None:
    error = getattr(errors, name)("why", detail=pb.ErrorDetail(reason=pb.NO_LEADER))
    shown = type(error).__name__
    assert shown in ostraka.__all__ and isinstance(error, getattr(ostraka, shown))
    assert repr(error) == f"{shown}('why')"
    assert traceback.format_exception_only(error) == [f"ostraka.errors.{shown}: {error}\n"]
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301
    assert (type(copy), copy.args, copy.detail) == (type(error), error.args, error.detail)


def test_the_reason_takes_precedence_over_the_status() -> None:
    error = to_wire(Status.UNAVAILABLE, "no such node: n9", reason=pb.NO_SUCH_NODE)
    assert isinstance(from_wire(error, write=False, origin="a1:1"), errors.NoSuchNode)


def test_without_a_reason_the_status_decides() -> None:
    def kind(status: Status) -> type[OstrakaError]:
        return type(from_wire(to_wire(status, ""), write=False, origin="a1:1"))

    assert kind(Status.UNAVAILABLE) is errors.ConnectionLost
    assert kind(Status.UNIMPLEMENTED) is errors.Unsupported
    assert kind(Status.INTERNAL) is errors.ServerFault


def test_an_unknown_status_is_a_server_fault() -> None:
    error = Error(code=99)
    assert isinstance(from_wire(error, write=False, origin="a1:1"), errors.ServerFault)


@pytest.mark.parametrize("reason", REASONS, ids=pb.Reason.Name)
def test_a_write_that_was_definitely_not_applied_never_has_an_unknown_outcome(reason: pb.Reason.ValueType) -> None:
    error = to_wire(Status.UNAVAILABLE, "", reason=reason, surely_not_done=True)
    assert not isinstance(from_wire(error, write=True, origin="a1:1"), OutcomeUnknown)


@pytest.mark.parametrize("reason", [pb.NO_LEADER, pb.DEADLINE, pb.SHUTTING_DOWN, pb.REASON_UNSPECIFIED])
def test_an_ambiguous_error_is_an_unknown_outcome_for_a_write_but_retryable_for_a_read(
    reason: pb.Reason.ValueType,
) -> None:
    error = to_wire(Status.UNAVAILABLE, "stepped down", reason=reason)
    unknown = from_wire(error, write=True, origin="a1:1")
    assert isinstance(unknown, OutcomeUnknown)
    assert "stepped down (a1:1)" in str(unknown)
    assert isinstance(from_wire(error, write=False, origin="a1:1"), Retryable)


def test_an_invalid_write_is_rejected_even_without_the_not_applied_flag() -> None:
    error = to_wire(Status.INVALID_ARGUMENT, "key is empty", reason=pb.INVALID)
    assert isinstance(from_wire(error, write=True, origin="a1:1"), errors.InvalidRequest)


def test_overloaded_carries_the_retry_delay() -> None:
    error = to_wire(Status.RESOURCE_EXHAUSTED, "", reason=pb.OVERLOADED, retry_after_ms=250, surely_not_done=True)
    overloaded = from_wire(error, write=True, origin="a1:1")
    assert isinstance(overloaded, errors.Overloaded)
    assert overloaded.retry_after == 0.25
    assert overloaded.detail == error.detail
