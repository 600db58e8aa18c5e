"""The error replies: their wire values, their guarantees, and how a node handles them."""

import inspect
from collections.abc import Callable, Sequence

import pytest

from ostraka.errors import AnswerLost, OutcomeUnknown, ServerFault, from_wire
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls import conditions, errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.rules.commands.results import Rejected

RELEASED_WIRE_VALUES = {
    "INVALID_ARGUMENT INVALID 0": "INVALID",
    "INVALID_ARGUMENT INVALID 100": "BATCH_BLOCKED",
    "INVALID_ARGUMENT TOO_LARGE 0": "TOO_LARGE",
    "OUT_OF_RANGE COMPACTED 0": "COMPACTED",
    "OUT_OF_RANGE FUTURE_REVISION 0": "FUTURE_REVISION",
    "NOT_FOUND NO_SUCH_LEASE 0": "NO_SUCH_LEASE",
    "NOT_FOUND NO_SUCH_SHARD 0": "NO_SUCH_SHARD",
    "NOT_FOUND NO_SUCH_NODE 0": "NO_SUCH_NODE",
    "FAILED_PRECONDITION FENCED 0": "FENCED",
    "FAILED_PRECONDITION EXPIRED 0": "SESSION_EXPIRED",
    "FAILED_PRECONDITION ANSWER_LOST 0": "RESPONSE_LOST",
    "FAILED_PRECONDITION NOT_UPGRADED 0": "LEVEL_TOO_LOW RELEASE_TOO_OLD UPGRADE_BLOCKED",
    "FAILED_PRECONDITION OVERLOADED 100": "TRANSFER_BUSY",
    "FAILED_PRECONDITION DEADLINE 0": "TRANSFER_FAILED",
    "DEADLINE_EXCEEDED DEADLINE 0": "DEADLINE STREAM_EXPIRED",
    "CANCELLED REASON_UNSPECIFIED 0": "CANCELLED",
    "UNAVAILABLE WRONG_SHARD 0": "WRONG_SHARD",
    "UNAVAILABLE NOT_LEADER 0": "NOT_LEADER",
    "UNAVAILABLE NO_LEADER 0": "NO_READ_INDEX STILL_CLAIMED BATCH_WOULD_WAIT",
    "UNAVAILABLE NO_LEADER 100": "NO_LEADER CONNECTION_LOST REPLICA_REBUILT NO_SHARD_NUMBER SPLIT_INTERRUPTED",
    "UNAVAILABLE NOT_READY 200": "FORMING LOADING",
    "UNAVAILABLE SHUTTING_DOWN 0": "SHUTTING_DOWN",
    "ABORTED CLAIMED 0": "CLAIMED",
    "ABORTED NOT_LEADER 0": "COORDINATOR_CHANGED",
    "RESOURCE_EXHAUSTED OVERLOADED 50": "QUEUE_FULL",
    "UNAVAILABLE OVERLOADED 50": "STREAM_STALLED",
    "RESOURCE_EXHAUSTED OVERLOADED 1000": "DISK_LOW",
}
"""The status code, reason and retry delay that released clients expect, and the conditions that have them."""

BUILDERS = [
    function
    for _, function in inspect.getmembers(errors, inspect.isfunction)
    if function.__module__ == errors.__name__ and function is not errors.as_reply
]
SAMPLES = {
    bytes: b"key",
    str: "n7",
    int: 9,
    bool: True,
    Sequence[str]: ["n7 is old"],
    Sequence[int]: [1, 2],
    Rejected: Rejected(Reason.INVALID, "why"),
}

OUTCOME_UNKNOWN = {
    errors.cancelled,
    errors.leader_replaced,
    errors.outcome_unknown,
    errors.disk_hangs,
    errors.files_lost_in_flight,
    errors.split_interrupted,
    errors.responses_unread,
    errors.stream_expired,
}
EITHER_OUTCOME = [builder for builder in BUILDERS if "surely_not_done" in inspect.signature(builder).parameters]


def built(builder: Callable[..., Reply], **given: object) -> Reply:
    parameters = inspect.signature(builder).parameters
    return builder(**{name: SAMPLES[each.annotation] for name, each in parameters.items()} | given)


def test_conditions_keep_the_wire_values_of_the_releases() -> None:
    for expected, names in RELEASED_WIRE_VALUES.items():
        for name in names.split():
            condition, error = Condition[name], Condition[name].reply("why").error
            assert error.code == condition.code
            assert f"{condition.code.name} {Reason.Name(error.detail.reason)} {error.detail.retry_after_ms}" == expected


def test_conditions_with_equal_wire_values_are_distinct() -> None:
    assert len(Condition) == len(Condition.__members__)


@pytest.mark.parametrize("condition", [each for each in Condition if each is not Condition.CANCELLED])
def test_the_sdk_has_an_error_class_for_every_condition(condition: Condition) -> None:
    assert type(from_wire(condition.reply("why").error, write=False, origin="a1:1")) is not ServerFault


@pytest.mark.parametrize("builder", [each for each in BUILDERS if each is not errors.answer_lost])
def test_an_error_says_whether_a_write_may_have_been_applied(builder: Callable[..., Reply]) -> None:
    error = built(builder).error
    assert error.message
    assert error.detail.surely_not_done is (builder not in OUTCOME_UNKNOWN)
    assert isinstance(from_wire(error, write=True, origin="a1:1"), OutcomeUnknown) is (builder in OUTCOME_UNKNOWN)


@pytest.mark.parametrize("builder", EITHER_OUTCOME)
@pytest.mark.parametrize("not_applied", [True, False])
def test_an_interrupted_request_reports_what_is_known(builder: Callable[..., Reply], not_applied: bool) -> None:
    error = built(builder, surely_not_done=not_applied).error
    assert error.detail.surely_not_done is not_applied
    assert isinstance(from_wire(error, write=True, origin="a1:1"), OutcomeUnknown) is not not_applied
    assert ("unknown" in error.message) is not not_applied


def test_a_lost_response_reports_that_the_write_took_effect() -> None:
    error = errors.answer_lost().error
    assert not error.detail.surely_not_done
    assert isinstance(from_wire(error, write=True, origin="a1:1"), AnswerLost)


def test_a_rejection_keeps_its_reason_and_details() -> None:
    compacted = errors.rejected(Rejected(Reason.COMPACTED, "why", compact_revision=7)).error.detail
    fenced = errors.rejected(Rejected(Reason.FENCED, "why", token=9)).error.detail
    assert (compacted.reason, compacted.compact_revision) == (Reason.COMPACTED, 7)
    assert (fenced.reason, fenced.token) == (Reason.FENCED, 9)


def test_a_redirect_names_the_leader_and_its_address() -> None:
    reply = errors.not_leader(1, "n2", "a2:1")
    assert (conditions.named_leader(reply), reply.error.detail.leader_address) == ("n2", "a2:1")
    assert conditions.named_leader(errors.no_leader(1)) == ""


def test_a_write_is_sent_elsewhere_only_if_it_was_definitely_not_applied() -> None:
    lost = errors.connection_lost("n2", surely_not_done=False)
    assert conditions.can_retry_elsewhere(lost, is_read=True)
    assert not conditions.can_retry_elsewhere(lost, is_read=False)
    assert conditions.can_retry_elsewhere(errors.no_leader(1), is_read=False)
    assert not conditions.can_retry_elsewhere(errors.invalid("why"), is_read=True)


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (errors.invalid("why"), True),
        (errors.batch_would_wait(), True),
        (errors.batch_blocked(), True),
        (errors.overloaded("a queue"), False),
        (errors.deadline(surely_not_done=False), False),
        (Reply(put={}), False),
    ],
)
def test_a_shared_command_is_divided_unless_that_is_unsafe_or_adds_load(reply: Reply, expected: bool) -> None:
    assert conditions.should_retry_separately(reply) is expected


def test_a_transaction_is_attempted_again_after_a_split_a_leader_change_or_a_timeout() -> None:
    transient = [Condition.WRONG_SHARD, Condition.COORDINATOR_CHANGED, Condition.NO_LEADER, Condition.DEADLINE]
    final = [Condition.INVALID, Condition.TOO_LARGE, Condition.QUEUE_FULL, Condition.NO_SUCH_LEASE]
    assert [each for each in (*transient, *final) if conditions.is_transient(each.reply("why"))] == transient
    assert conditions.is_transient(errors.cancelled())
