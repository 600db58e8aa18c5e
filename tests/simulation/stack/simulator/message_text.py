"""Describes network traffic for people who inspect a run. The first word of a description is the message's kind."""

from collections.abc import Iterator

from google.protobuf.message import DecodeError

from ostraka.v1.exchange_pb2 import Command, ExchangeRequest, ExchangeResponse, Reply
from ostraka_server.replica.driver.codec import MalformedMessage, decode
from ostraka_server.routing.peers.frames import FrameReader, MalformedFrame

CHARACTERS_MAX = 300
"""The length limit for the description of one message."""


def describe(what: str, data: bytes) -> str:
    """Return one line per message: replica messages in full, calls by their kind, and anything else by its name."""
    formatter = {"frame": _messages, "calls": _calls, "replies": _replies}.get(what)
    if formatter is None:
        return what.rpartition("/")[2]
    try:
        return "\n".join(_cut(line) for line in formatter(data)) or what
    except (DecodeError, MalformedFrame, MalformedMessage) as error:
        return f"malformed: {error}"


def _messages(data: bytes) -> Iterator[str]:
    for frame in FrameReader().feed(data):
        if frame.HasField("hello"):
            yield f"Hello {frame.hello.self.node}"
        if frame.HasField("fragment"):
            yield f"Fragment of lane {frame.fragment.lane} with {len(frame.fragment.data)} bytes"
        if frame.HasField("mark"):
            yield f"Mark {frame.mark}"
        if frame.HasField("acknowledged"):
            yield f"Acknowledged {frame.acknowledged}"
        for message in frame.messages:
            group, _, _, decoded = decode(message)
            yield f"{decoded} of group {group}"
        for request in frame.requests:
            kind = Command.FromString(request.command).WhichOneof("request")
            suffix = " to relay" if request.relay else ""
            yield f"{kind} {request.id}{suffix}"
        yield from (f"cancel {number}" for number in frame.cancellations)
        yield from (_reply(response.id, Reply.FromString(response.reply)) for response in frame.responses)


def _calls(data: bytes) -> Iterator[str]:
    request = ExchangeRequest.FromString(data)
    for call in request.calls:
        yield f"{call.command.WhichOneof('request')} {call.id}"
    yield from (f"cancel {number}" for number in request.cancel)


def _replies(data: bytes) -> Iterator[str]:
    response = ExchangeResponse.FromString(data)
    yield from (_reply(reply.id, reply) for reply in response.replies)
    if response.retire:
        yield "retire"


def _reply(number: int, reply: Reply) -> str:
    outcome = reply.error.message if reply.HasField("error") else reply.WhichOneof("result")
    return f"reply {number}: {outcome}"


def _cut(line: str) -> str:
    return line if len(line) <= CHARACTERS_MAX else line[:CHARACTERS_MAX] + "..."
