"""The options that the load generators of Ostraka and of etcd have in common."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Trial:
    """A closed-loop load: each caller waits for a response before it sends its next request."""

    operation: str = "put"  # Or "get" for linearizable gets, before which every key is put.
    callers: int = 100
    seconds: float = 10.0  # The measured time. Requests that start outside it do not count.
    warm_up_seconds: float = 1.0
    value_bytes: int = 128
    keys: int = 10_000  # Keys are chosen uniformly.

    def options(self) -> Iterator[str]:
        """Yield the command-line options of a load generator. `add_options` and `of` parse them."""
        for name, value in dataclasses.asdict(self).items():
            yield f"--{name.replace('_', '-')}={value}"

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        for field in dataclasses.fields(cls):
            option, choices = f"--{field.name.replace('_', '-')}", ("put", "get") if field.name == "operation" else None
            parser.add_argument(option, type=type(field.default), default=field.default, choices=choices)

    @classmethod
    def of(cls, arguments: argparse.Namespace) -> Trial:
        return cls(**{field.name: getattr(arguments, field.name) for field in dataclasses.fields(cls)})
