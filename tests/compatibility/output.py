"""What a script can read of the command line's output: plain text as it stands, and JSON by its fields."""

import json
import shlex
from collections.abc import Iterator

from click.testing import CliRunner
from google.protobuf.message import Message

from ostraka._protocol.values import KeyValue
from ostraka.v1 import cluster_pb2
from ostraka_cli.app import ostraka
from ostraka_cli.common.session import Session
from tests.cli.fakes import FakeClient
from tests.compatibility.comparison import Offer

AS_IT_STANDS = ("get a", "get --prefix a --keys-only", "get --prefix a --count", "range --keys-only", "dump")
BY_FIELDS = (
    *("put a 2", "put a 2 --prev", "del b --prev", "get a", "get a --keys-only", "get --prefix a --count"),
    *("range", "range --count", "txn", "compact 1"),
    *("status", "members", "shards", "transfer-leader 1 n1", "version"),
)
TXN = 'absent("b")\n\nput a 1 --prev\nget a\nrange a z\nrange a z --count\ndel b --prev\n'


def offered() -> Offer:
    """Of commands on a cluster that holds `a` and a `b` that is no text."""
    texts = {f"ostraka {command}": {"prints": _printed(command)} for command in AS_IT_STANDS}
    return texts | {f"ostraka {command} --json": {"prints": _fields_printed(command)} for command in BY_FIELDS}


def _fields_printed(command: str) -> list[str]:
    return json_fields(_printed(f"{command} --json"))


def json_fields(text: str) -> list[str]:
    """Return the fields of all JSON documents in `text`, which has one document on each line."""
    documents = [json.loads(line) for line in text.splitlines()]
    return sorted({field for document in documents for field in fields(document)})


def fields(document: object, path: str = "") -> Iterator[str]:
    """Each value in a JSON document: where it stands, and its type."""
    if isinstance(document, dict):
        for name, value in document.items():
            yield from fields(value, f"{path}.{name}")
    elif isinstance(document, list):
        for value in document:
            yield from fields(value, f"{path}[]")
    else:
        yield f"{path or '.'} {type(document).__name__}"


def _printed(command: str) -> str:
    return printed(command, Session(connect=lambda endpoints, timeout: _client()))


def printed(command: str, session: Session) -> str:
    """Run a command in this process, and return its standard output. The command must succeed."""
    result = CliRunner().invoke(ostraka, shlex.split(command), input=TXN, obj=session, catch_exceptions=False)
    assert result.exit_code == 0, f"ostraka {command} fails: {result.output}"
    return result.stdout


def _client() -> FakeClient:
    members = _filled(cluster_pb2.MembersResponse())
    return FakeClient(
        {b"a": KeyValue(b"a", b"1", 2, 2, 1), b"b": KeyValue(b"b", b"\xff", 3, 3, 1)},
        members_response=members,
        shards_response=_filled(cluster_pb2.ShardsResponse()),
        statuses={member.client_address: _filled(cluster_pb2.StatusResponse()) for member in members.members},
    )


def _filled(message: Message) -> Message:
    """The message with something in every field."""
    for field in message.DESCRIPTOR.fields:
        if field.message_type:
            part = getattr(message, field.name)
            _filled(part.add() if field.is_repeated else part)
        else:
            value = {field.CPPTYPE_STRING: b"x" if field.type == field.TYPE_BYTES else "x"}.get(field.cpp_type, 1)
            if field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)
    return message
