"""The message of an exception claims only the outcome that its class promises, whatever a node has said."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from ostraka._core.routing.failures import Failures
from ostraka._transport import TransportError
from ostraka.errors import OutcomeUnknown, Permanent, Retryable, from_wire
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import errors
from ostraka_server.routing.coordination import merges


def replies(*, surely_not_done):
    return [
        errors.deadline(surely_not_done=surely_not_done),
        errors.connection_lost("n1", surely_not_done=surely_not_done),
        errors.change_not_recorded(surely_not_done=surely_not_done),
    ]


def test_a_read_that_times_out_after_a_lost_connection_does_not_claim_an_unknown_outcome():
    failures = Failures()
    failures.add("n1", TransportError(errors.cancelled().error))
    failures.add("n2", TransportError(errors.deadline(surely_not_done=False).error))
    message = str(failures.as_timeout(5, {}))
    assert message.startswith("deadline exceeded: the deadline passed; could not reach n1 (")
    assert "unknown" not in message


@pytest.mark.parametrize("reply", [*replies(surely_not_done=False), errors.cancelled(), errors.outcome_unknown(0)])
def test_doubt_is_shown_only_if_the_outcome_of_the_call_is_unknown(reply):
    doubt = from_wire(reply.error, write=True, origin="n1")
    assert str(doubt).startswith("outcome unknown: ")
    for error in (from_wire(reply.error, write=False, origin="n1"), Retryable(doubt.why), Permanent(doubt.why)):
        assert "unknown" not in f"{error} {error!r}"
        assert reply.error.message[:19] in error.why


@pytest.mark.parametrize("reply", replies(surely_not_done=True))
def test_an_unknown_outcome_does_not_claim_that_the_call_had_no_effect(reply):
    last = from_wire(reply.error, write=True, origin="n1")
    assert isinstance(last, Retryable)
    message = str(OutcomeUnknown(f"an attempt got no response; then {last.why}"))
    assert "no effect" not in message and "nothing was changed" not in message
    assert reply.error.message[:19] in message


@pytest.mark.parametrize("kind", [Retryable, Permanent, OutcomeUnknown])
def test_an_exception_keeps_the_text_that_it_is_given(kind):
    why = "the import failed; nothing was changed, and whether the source is intact is unknown"
    assert kind(why).why == why


def test_a_node_that_merges_replies_rewords_the_outcome_together_with_its_flag(monkeypatch):
    applied, failed = Reply(), errors.deadline(surely_not_done=True)
    monkeypatch.setattr(merges, "fan_out", AsyncMock(return_value=[applied, failed]))
    error = asyncio.run(merges.merge_sessions(Mock(shards=[]))).error
    assert (error.message, error.detail.surely_not_done) == ("the deadline passed", False)
