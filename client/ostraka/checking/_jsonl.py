"""Saves and loads histories as JSON Lines. Each operation is one line, so files can be searched, split and joined.

JSON has no bytes type, so keys and values are decoded as Latin-1, which preserves every byte and keeps ASCII readable.
Times keep their full precision. Fields that are None are omitted.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from enum import Enum
from typing import Any

from ostraka.checking._calls import Outcome
from ostraka.checking._history import Kind, Operation


def dump_operations(operations: Iterable[Operation]) -> Iterator[str]:
    """Yield one line of JSON for each of `operations`, including the trailing newline.

    Example:
        with open("history.jsonl", "w") as file:
            file.writelines(dump_operations(history.operations()))
    """
    for operation in operations:
        fields = {name: _encode(value) for name, value in asdict(operation).items() if value is not None}
        yield json.dumps(fields) + "\n"


def load_operations(lines: Iterable[str]) -> list[Operation]:
    """Parse `lines` that `dump_operations` produced, such as an open file, and return the operations.

    Raises:
        ValueError: A line is malformed. The message includes the line number.
    """
    operations = []
    for number, line in enumerate(lines, start=1):
        try:
            operations.append(_decode(json.loads(line)))
        except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
            raise ValueError(
                f"line {number} of the history is not an operation in the JSON format that "
                f"dump_operations() writes: {error!r}"
            ) from error
    return operations


def _encode(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode("latin-1")
    return value.value if isinstance(value, Enum) else value


def _decode(fields: dict[str, Any]) -> Operation:
    fields["kind"] = Kind(fields["kind"])
    fields["outcome"] = Outcome(fields["outcome"])
    fields.setdefault("returned", None)
    for name in ("key", "value"):
        if name in fields:
            fields[name] = fields[name].encode("latin-1")
    return Operation(**fields)
