"""gRPC server reflection, v1 and v1alpha, which lets tools such as grpcurl work without `.proto` files.

grpcio-reflection defines only the messages of v1alpha. v1 differs only in its package name, so one handler serves both,
and the v1 descriptors are derived from those of v1alpha. The descriptors live in a private pool. This hides files that
are not served, and avoids conflicts with other packages that add the same file to the default pool.
"""

from collections.abc import AsyncIterator, Iterable, Iterator

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError
from grpc_reflection.v1alpha import reflection_pb2 as v1alpha

from ostraka.errors import Status
from ostraka_server.api.grpc.context import Context
from ostraka_server.api.grpc.handlers import Handler, Handlers

V1ALPHA = "grpc.reflection.v1alpha"
V1 = "grpc.reflection.v1"


type Request = v1alpha.ServerReflectionRequest
type Response = v1alpha.ServerReflectionResponse


class Reflection:
    """Describes every service in some files, and the reflection service itself."""

    def __init__(self, files: Iterable[FileDescriptor]) -> None:
        protos = list(_with_dependencies((*files, v1alpha.DESCRIPTOR)))
        v1alpha_proto = protos[-1]  # It is the last of the files above, and each file follows its imports.
        protos.append(_as_v1(v1alpha_proto))

        self._services = sorted(f"{proto.package}.{service.name}" for proto in protos for service in proto.service)
        self._pool = DescriptorPool()
        for proto in protos:
            self._pool.Add(proto)

    def handlers(self) -> Handlers:
        """Return the handlers of both versions of the service."""
        serialize = v1alpha.ServerReflectionResponse.SerializeToString
        info = Handler(self._stream, parse_request, serialize, streams_requests=True, streams_responses=True)
        return {f"/{package}.ServerReflection/ServerReflectionInfo": info for package in (V1, V1ALPHA)}

    async def _stream(self, requests: AsyncIterator[Request], context: Context) -> AsyncIterator[Response]:
        async for request in requests:
            try:
                response = self._respond(request)
            except KeyError:
                response = _error(Status.NOT_FOUND, "not found: list the services to see what this port serves")
            response.original_request.CopyFrom(request)
            yield response

    def _respond(self, request: Request) -> Response:
        """Return the response to one request. Raises KeyError if it names something unknown."""
        pool = self._pool
        match request.WhichOneof("message_request"):
            case "list_services":
                services = [{"name": name} for name in self._services]
                return v1alpha.ServerReflectionResponse(list_services_response={"service": services})
            case "file_by_filename":
                return _describe(pool.FindFileByName(request.file_by_filename))
            case "file_containing_symbol":
                return _describe(self._file_of(request.file_containing_symbol))
            case "file_containing_extension":
                wanted = request.file_containing_extension
                extended = pool.FindMessageTypeByName(wanted.containing_type)
                extension = pool.FindExtensionByNumber(extended, wanted.extension_number)
                return _describe(self._file_of(extension.full_name))
            case "all_extension_numbers_of_type":
                extended = pool.FindMessageTypeByName(request.all_extension_numbers_of_type)
                numbers = sorted(extension.number for extension in pool.FindAllExtensions(extended))
                found = {"base_type_name": extended.full_name, "extension_number": numbers}
                return v1alpha.ServerReflectionResponse(all_extension_numbers_response=found)
            case _:
                return _error(Status.INVALID_ARGUMENT, "the request is malformed or empty: set one of its queries")

    def _file_of(self, symbol: str) -> FileDescriptor:
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:  # The native implementation of protobuf does not resolve the names of methods.
            return self._pool.FindFileContainingSymbol(symbol.rpartition(".")[0])


def _describe(file: FileDescriptor) -> Response:
    """Return a file with its transitive imports. Clients expect the requested file first."""
    protos = [proto.SerializeToString() for proto in _with_dependencies([file])]
    return v1alpha.ServerReflectionResponse(file_descriptor_response={"file_descriptor_proto": protos[::-1]})


def _error(code: Status, message: str) -> Response:
    return v1alpha.ServerReflectionResponse(error_response={"error_code": code, "error_message": message})


def parse_request(data: bytes) -> Request:
    """Parse a gRPC reflection request.

    Malformed bytes yield an empty request, which the service rejects with an error.
    """
    try:
        return v1alpha.ServerReflectionRequest.FromString(data)
    except DecodeError:
        return v1alpha.ServerReflectionRequest()


def _with_dependencies(files: Iterable[FileDescriptor]) -> Iterator[FileDescriptorProto]:
    """Yield each file and its transitive imports once, with imports first."""
    seen: set[str] = set()

    def visit(file: FileDescriptor) -> Iterator[FileDescriptorProto]:
        if file.name in seen:
            return
        seen.add(file.name)
        for dependency in file.dependencies:
            yield from visit(dependency)
        proto = FileDescriptorProto()
        file.CopyToProto(proto)
        yield proto

    for file in files:
        yield from visit(file)


def _as_v1(alpha: FileDescriptorProto) -> FileDescriptorProto:
    proto = FileDescriptorProto()
    proto.CopyFrom(alpha)
    proto.name = alpha.name.replace("v1alpha", "v1")
    proto.package = V1
    for message in proto.message_type:
        for field in message.field:
            if field.HasField("type_name"):
                field.type_name = field.type_name.replace(V1ALPHA, V1)
    for service in proto.service:
        for method in service.method:
            method.input_type = method.input_type.replace(V1ALPHA, V1)
            method.output_type = method.output_type.replace(V1ALPHA, V1)
    return proto
