"""Counts the situations that random programs have reached, so that a test can demand enough of each.

Most are operations without an effect. An implementation can easily give one a revision or an event, or omit those
where etcd has them.
"""

from collections.abc import Iterator

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.programs import Step
from tests.etcd.differential.runner import Failure, Observation, messages_in

REQUIRED = (
    *(f"{method} with a revision" for method in ("Put", "DeleteRange", "Txn", "LeaseRevoke", "Unlock", "Resign")),
    *(f"{method} without a revision" for method in ("DeleteRange", "Txn", "LeaseRevoke", "Unlock", "Resign")),
    *(f"{method} fails" for method in ("Put", "Txn", "Range", "Compact", "LeaseGrant", "LeaseRevoke", "Proclaim")),
    "a put of the same value",
    "a put that keeps the value and the lease",
    "a transaction with an empty branch",
    "a transaction whose only writes delete nothing",
    "a transaction that deletes nothing and also writes",
    "a range without keys",
)


def cases_of(step: Step, observed: list[Observation], *, has_revision: bool) -> Iterator[str]:
    """Describe a step by etcd's response, and by whether it has advanced the store's revision."""
    response = next((each for each in observed if not isinstance(each, pb.WatchResponse)), None)
    if response is None:
        return
    if isinstance(response, Failure):
        yield f"{step.method} fails"
        return
    yield f"{step.method} {'with' if has_revision else 'without'} a revision"

    match response:
        case pb.PutResponse() if step.request.ignore_value and step.request.ignore_lease:
            yield "a put that keeps the value and the lease"
        case pb.PutResponse() if response.HasField("prev_kv") and response.prev_kv.value == step.request.value:
            yield "a put of the same value"
        case pb.RangeResponse() if not response.count:
            yield "a range without keys"
        case pb.TxnResponse() if not response.responses:
            yield "a transaction with an empty branch"
        case pb.TxnResponse() if any(map(_deletes_nothing, messages_in(response))):
            if has_revision:
                yield "a transaction that deletes nothing and also writes"
            else:
                yield "a transaction whose only writes delete nothing"


def _deletes_nothing(response: object) -> bool:
    return isinstance(response, pb.DeleteRangeResponse) and not response.deleted
