"""Every refusal: its code, its reason, and whether it promises that nothing was done."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest

from ostraka.errors import AnswerLost, OutcomeUnknown, ServerFault, Status, from_wire
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.calls import errors

MAKERS = [
    function
    for name, function in inspect.getmembers(errors, inspect.isfunction)
    if function.__module__ == errors.__name__ and not name.startswith("_")
]
SAMPLES = {"str": "n7", "int": 7, "bool": True, "Sequence[str]": ["n7 is old"], "Sequence[int]": [1, 2]}

REFUSALS = [
    errors.invalid("why"),
    errors.too_large("why"),
    errors.compacted("why", 7),
    errors.future_revision("why"),
    errors.not_leader(1, "n2", "a2:1"),
    errors.no_leader(1),
    errors.overloaded("a queue"),
    errors.shutting_down("n1"),
    errors.not_ready("n2"),
    errors.loading(),
    errors.no_such_shard(7),
    errors.no_such_node("n7"),
    errors.expired("why"),
    errors.upgrade_blocked(5, ["n7 is old"]),
    errors.needs_upgrade("a lock", 6),
    errors.no_such_lease("why"),
    errors.fenced("why", 7),
    errors.wrong_shard("why"),
    errors.claimed("why"),
    errors.coordinator_changed("why"),
    errors.transfer_busy(1, "why"),
]
"""Of requests that were not taken."""


def made(maker: Callable[..., Reply], **given: object) -> Reply:
    return maker(
        **{name: SAMPLES[str(p.annotation)] for name, p in inspect.signature(maker).parameters.items()} | given
    )


ENDS_OF_STREAMS = [errors.responses_unread, errors.stream_expired]

WITHOUT_REASON = {errors.cancelled}
"""Whoever gets them knows why."""

UNSURE = [maker for maker in MAKERS if "surely_not_done" in inspect.signature(maker).parameters]


@pytest.mark.parametrize("maker", MAKERS)
def test_every_failure_is_an_error_that_clients_know(maker: Callable[..., Reply]) -> None:
    error = made(maker).error
    assert error.message
    assert error.code in set(Status)
    if maker not in WITHOUT_REASON:
        assert error.detail.reason != Reason.REASON_UNSPECIFIED
        fault = from_wire(error, write=False, origin="a1:1")
        assert type(fault) is not ServerFault


@pytest.mark.parametrize("reply", REFUSALS, ids=lambda reply: Reason.Name(reply.error.detail.reason))
def test_what_was_not_taken_was_surely_not_done(reply: Reply) -> None:
    assert reply.error.detail.surely_not_done
    assert not isinstance(from_wire(reply.error, write=True, origin="a1:1"), OutcomeUnknown)


@pytest.mark.parametrize("maker", UNSURE)
@pytest.mark.parametrize("surely", [True, False])
def test_what_was_under_way_says_what_is_known(maker: Callable[..., Reply], surely: bool) -> None:
    error = made(maker, surely_not_done=surely).error
    assert error.detail.surely_not_done is surely
    assert isinstance(from_wire(error, write=True, origin="a1:1"), OutcomeUnknown) is not surely
    assert ("unknown" in error.message) is not surely


@pytest.mark.parametrize("maker", ENDS_OF_STREAMS)
def test_the_end_of_a_stream_tells_nothing_of_what_is_under_way_there(maker: Callable[..., Reply]) -> None:
    assert isinstance(from_wire(made(maker).error, write=True, origin="a1:1"), OutcomeUnknown)


def test_a_lost_answer_tells_that_the_write_took_effect() -> None:
    error = errors.answer_lost().error
    assert not error.detail.surely_not_done
    assert isinstance(from_wire(error, write=True, origin="a1:1"), AnswerLost)


def test_all_failures_are_looked_at_here() -> None:
    refused = {reply.error.detail.reason for reply in REFUSALS}
    rest = {*WITHOUT_REASON, errors.answer_lost, errors.split_interrupted, *ENDS_OF_STREAMS, *UNSURE}
    assert {made(maker).error.detail.reason for maker in MAKERS if maker not in rest} == refused


def test_who_is_told_of_a_leader_is_told_where_it_is() -> None:
    detail = errors.not_leader(1, "n2", "a2:1").error.detail
    assert (detail.leader_node, detail.leader_address) == ("n2", "a2:1")


@pytest.mark.parametrize("reply", [errors.overloaded("q"), errors.no_leader(1), errors.not_ready("n2")])
def test_what_passes_by_itself_says_when_to_try_again(reply: Reply) -> None:
    assert reply.error.detail.retry_after_ms > 0
