"""What is said and stored in protobuf: numbers, names and types of fields, values of enums, methods.

`ostraka.v1` is for programs. The other packages are what nodes send one another and store: programs do not see them,
but nodes of other releases and old data directories do.
"""

import tempfile
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
)
from grpc_tools import protoc

from tests.compatibility.comparison import Offer

PUBLIC = "ostraka.v1."
type Things = Iterator[tuple[str, dict[str, Any]]]


def compiled(folder: Path) -> FileDescriptorSet:
    """The .proto files below a folder."""
    sources = [str(path.relative_to(folder)) for path in sorted(folder.rglob("*.proto"))]
    with tempfile.NamedTemporaryFile() as out:
        arguments = ["protoc", f"-I{folder}", f"-I{files('grpc_tools') / '_proto'}", f"--descriptor_set_out={out.name}"]
        assert protoc.main([*arguments, *sources]) == 0, f"protoc refuses {folder}"
        return FileDescriptorSet.FromString(out.read())


def described(compiled: FileDescriptorSet) -> Offer:
    """Everything that is declared, fields and values by their numbers."""
    return dict(_declared(compiled))


def binding(recorded: Offer, compiled: FileDescriptorSet) -> Offer:
    """What of a record still has to hold: all but numbers of nodes' messages that are out of use and reserved. To
    reserve a number of `ostraka.v1` does not help the programs that use it."""
    retired = {
        f"{path} {number}" for path, numbers in _reserved(compiled) if not path.startswith(PUBLIC) for number in numbers
    }
    return {thing: about for thing, about in recorded.items() if thing not in retired}


def _reserved(compiled: FileDescriptorSet) -> Iterator[tuple[str, range]]:
    """The ranges of field numbers end before their last one, those of enums with it."""
    for file in compiled.file:
        for path, message in _messages(file.package, file.message_type):
            yield from ((path, range(span.start, span.end)) for span in message.reserved_range)
        for path, enum in _enums(file):
            yield from ((path, range(span.start, span.end + 1)) for span in enum.reserved_range)


def _declared(compiled: FileDescriptorSet) -> Things:
    for file in compiled.file:
        for path, message in _messages(file.package, file.message_type):
            # Python programs import a message from the module that is named after its file.
            yield path, {"file": file.name} if path.startswith(PUBLIC) else {}
            for field in message.field:
                yield f"{path} {field.number}", _field(message, field)
        for path, enum in _enums(file):
            yield from ((f"{path} {value.number}", {"name": value.name}) for value in enum.value)
        for service in file.service:
            for method in service.method:
                yield f"/{file.package}.{service.name}/{method.name}", _method(method)


def _messages(path: str, messages: Sequence[DescriptorProto]) -> Iterator[tuple[str, DescriptorProto]]:
    for message in messages:
        yield f"{path}.{message.name}", message
        yield from _messages(f"{path}.{message.name}", message.nested_type)


def _enums(file: FileDescriptorProto) -> Iterator[tuple[str, EnumDescriptorProto]]:
    yield from ((f"{file.package}.{enum.name}", enum) for enum in file.enum_type)
    for path, message in _messages(file.package, file.message_type):
        yield from ((f"{path}.{enum.name}", enum) for enum in message.enum_type)


def _method(method: MethodDescriptorProto) -> dict[str, Any]:
    taken, returned = method.input_type.lstrip("."), method.output_type.lstrip(".")
    return {
        "takes": f"a stream of {taken}" if method.client_streaming else taken,
        "returns": f"a stream of {returned}" if method.server_streaming else returned,
    }


def _field(message: DescriptorProto, field: FieldDescriptorProto) -> dict[str, Any]:
    kind = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    about = {"name": field.name, "type": f"{kind} {field.type_name.lstrip('.')}".strip()}
    if field.label == field.LABEL_REPEATED:
        return about | {"holds": "many"}
    if field.proto3_optional:
        return about | {"holds": "one or none"}
    shared = field.HasField("oneof_index")
    return about | {"holds": f"one of {message.oneof_decl[field.oneof_index].name}" if shared else "one"}
