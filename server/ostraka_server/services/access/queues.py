"""The permissions that the calls of `ostraka.v1.Queue` need. The node executes their commands on the user's behalf."""

from collections.abc import Iterator, Sequence
from typing import Any

from ostraka._protocol.recipe_keys import QUEUES, Family, escaped
from ostraka.v1.access_pb2 import PRODUCE, READ, WRITE
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.kv_pb2 import GetRequest, PutRequest
from ostraka.v1.lock_pb2 import FencedRequest
from ostraka_server.rules.commands import table
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.services.access.permissions import needs_of
from ostraka_server.services.access.rights import Need, Rights, recipe_of

_WRITTEN_BY_PUT = (
    Family.READY_JOBS,
    Family.DELAYED_JOBS,
    Family.WAITING_JOBS,
    Family.JOB_ERRORS,
    Family.DEDUPLICATION,
    Family.SUCCESSOR_FLAGS,
)


def to_consume(queue: bytes) -> Sequence[Need]:
    """Return what a worker needs. It is the same as if it changed the queue's keys itself."""
    prefix = QUEUES + escaped(queue)
    return [Need(permission, prefix + b"/", prefix + b"0") for permission in (READ, WRITE)]  # "0" follows "/".


def to_produce(queue: bytes, rights: Rights) -> Sequence[Need]:
    """Return what a user with these rights needs to add a job. A worker may also produce."""
    needs = to_consume(queue)
    if all(map(rights.allows, needs)):
        return needs
    read, _ = needs
    return [Need(PRODUCE, read.start, read.end)]


def needs_to_record(spec: CommandSpec[Any], request: Any, rights: Rights, *, enforced: bool) -> Iterator[Need | None]:
    """Yield the denials for the audit log: the first permission that each operation of a request lacks.

    The operations with which a producer's SDK adds a job are omitted. The SDK first tries to write the queue's keys,
    and calls `Put` if that is denied, so its user has done nothing wrong. Deciding this on the node costs other users
    no request.

    A transactional put is denied at the same step, but cannot use `Put`. The SDK then sends a transaction
    without effect, whose denial is recorded.
    """
    for kind, operation in _operations(spec, request):
        for need in needs_of(kind, operation):
            if need is not None and rights.allows(need):
                continue
            prefix = _produced_queue(need, rights)
            if prefix is None or not _is_step_of_put(kind, operation, prefix, enforced=enforced):
                yield need
            break


def _produced_queue(need: Need | None, rights: Rights) -> bytes | None:
    """Return the key prefix of the queue within which `need` lies, if the rights allow adding jobs to it."""
    recipe = None if need is None else recipe_of(need)
    if recipe is None or recipe.kind != "queue":
        return None
    may_produce = all(map(rights.allows, to_produce(recipe.name, rights)))
    return QUEUES + escaped(recipe.name) + b"/" if may_produce else None


def _is_step_of_put(spec: CommandSpec[Any], request: Any, prefix: bytes, *, enforced: bool) -> bool:
    """Return whether a request is one of those with which the SDK adds a job to the queue with this prefix."""
    markers = prefix + Family.DEDUPLICATION.start
    lanes = prefix + Family.WAITING_JOBS.start
    counter = prefix + Family.JOB_IDS.start
    if spec is table.UPDATE:
        return bool(request.key == counter and request.increment > 0)
    if spec is table.GET:
        return bool(request.key.startswith(markers) or (request.key == counter and request.strength == SERIALIZABLE))
    if enforced:  # One of the steps above comes first, so the others are reached only in mode `audit`.
        return False

    places = tuple(prefix + family.start for family in _WRITTEN_BY_PUT)
    if spec is not table.TXN:
        return spec is table.PUT and bool(request.key.startswith(places))

    def assigns_id(operation: Any) -> bool:
        is_predicted = operation.increment.key == counter and operation.increment.by > 0  # It has a bound.
        return bool(is_predicted or (operation.update.key == counter and operation.update.increment > 0))

    def adds(operation: Any) -> bool:
        return bool(operation.put.key.startswith(places) or operation.append.prefix.startswith(lanes))

    # A read without values looks for the jobs that use a deduplication key.
    only_adds = all(adds(step) or assigns_id(step) or step.range.keys_only for step in request.then)
    is_in_queue = all(span.start == counter or span.start.startswith(places) for span in spec.spans(request))
    return only_adds and is_in_queue and all(map(assigns_id, request.otherwise))


def _operations(spec: CommandSpec[Any], request: Any) -> Iterator[table.Request]:
    """Yield the members of a batch, the fences and the write of a fenced request, or the request itself."""
    if spec is table.BATCH:
        for command in request.commands:
            yield from _operations(*table.request_in(command))
    elif spec is table.FENCED:
        yield spec, FencedRequest(fences=request.fences)
        yield table.request_in(request)
    elif spec is table.FENCED_PUTS:
        yield table.FENCED, FencedRequest(fences=request.fences)
        yield from _operations(table.PUTS, request.puts)
    elif spec is table.GETS:
        yield from ((table.GET, GetRequest(key=key)) for key in request.keys)
    elif spec is table.PUTS:
        yield from ((table.PUT, PutRequest(key=key)) for key in request.keys)
    elif spec is table.TXNS or spec is table.CROSS_SHARD_TXNS:
        yield from ((table.TXN, txn) for txn in request.txns)
    else:
        yield spec, request
