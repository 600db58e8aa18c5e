"""Prints, as JSON, the names of all protobuf fields and enum values of whichever release is on the import path."""

import json
import pkgutil
import sys
from importlib import import_module

PACKAGES = ("ostraka.v1", "ostraka_server.wire")


def files():
    """Return the descriptors of the release's `.proto` files."""
    return [
        import_module(f"{package}.{module.name}").DESCRIPTOR
        for package in PACKAGES
        for module in pkgutil.iter_modules(import_module(package).__path__)
        if module.name.endswith("_pb2")
    ]


def _names(messages, enums):
    for enum in enums:
        yield from (f"{enum.full_name}.{value.name}" for value in enum.values)
    for message in messages:
        yield from (field.full_name for field in message.fields)
        yield from _names(message.nested_types, message.enum_types)


if __name__ == "__main__":
    found = (_names(file.message_types_by_name.values(), file.enum_types_by_name.values()) for file in files())
    json.dump(sorted(name for names in found for name in names), sys.stdout)
