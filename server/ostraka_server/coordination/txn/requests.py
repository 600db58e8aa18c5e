"""Requests that may be about several shards, as transactions, and the answers to them."""

from __future__ import annotations

from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import Compare, Operation, TxnRequest, TxnResponse
from ostraka_server.calls.call import Call


def as_transaction(call: Call) -> TxnRequest:
    """The same request."""
    if call.kind == "txn":
        return call.parsed.txn
    request = TxnRequest()
    if call.kind == "delete":
        request.then.add().delete.CopyFrom(call.request)
        return request
    for fence in call.request.fences:
        request.compares.append(Compare(key=fence.name, held=fence.token))
    kind = call.request.WhichOneof("request")
    request.then.append(Operation(**{kind: getattr(call.request, kind)}))
    if kind == "leased_put":
        request.then[0].leased_put.ClearField("ttl_ms")  # the lease is granted before
    return request


def is_fenced(call: Call, done: TxnResponse) -> bool:
    """Whether the transaction for it found a lock that is not held with its token."""
    return call.kind == "fenced" and not done.succeeded


def answer_to(call: Call, done: TxnResponse) -> Reply:
    """The reply to it, from that of the transaction."""
    if call.kind == "txn":
        return Reply(txn=done)
    assert done.succeeded, "it is done, or fenced"
    response = done.responses[0]
    kind = response.WhichOneof("response") or ""
    reply = Reply(**{kind: getattr(response, kind)})
    header = getattr(reply, kind).header
    revision = header.revision
    header.CopyFrom(done.header)
    header.revision = revision
    return reply
