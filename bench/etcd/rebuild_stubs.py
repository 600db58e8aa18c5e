"""Regenerates the protobuf modules of an installed python-etcd3, so that it can use protobuf's native implementation.

    python rebuild_stubs.py PACKAGES_DIRECTORY

The released modules need protobuf 3.20 or the slow pure-Python implementation, and protobuf 3.20 has no native wheels
for a current Python. The package contains no .proto files, so the new modules are built from the descriptors that
the old ones embed. The messages and the rest of the library stay the same.
"""

import ast
import sys
from pathlib import Path

MODULE = """\
from google.protobuf import descriptor_pool as _pool
from google.protobuf.internal import builder as _builder
{imports}
DESCRIPTOR = _pool.Default().AddSerializedFile({descriptor!r})
_builder.BuildMessageAndEnumDescriptors(DESCRIPTOR, globals())
_builder.BuildTopDescriptorsAndMessages(DESCRIPTOR, __name__, globals())
"""


def rebuilt(source: str) -> str:
    """Return the source of a module that defines the same messages as the given one."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [
        ast.unparse(node) for node in nodes if isinstance(node, ast.ImportFrom) and node.module == "etcd3.etcdrpc"
    ]
    (call,) = (node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == "serialized_pb")
    assert isinstance(call, ast.Call), "expected serialized_pb=_b('...')"
    return MODULE.format(imports="\n".join(imports), descriptor=ast.literal_eval(call.args[0]).encode("latin1"))


if __name__ == "__main__":
    for path in Path(sys.argv[1], "etcd3", "etcdrpc").glob("*_pb2.py"):
        path.write_text(rebuilt(path.read_text()))
