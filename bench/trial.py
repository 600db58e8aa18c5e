"""The options that the load generators of Ostraka and of etcd have in common."""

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
        """Yield the command-line options of a load generator."""
        for name, value in dataclasses.asdict(self).items():
            yield f"--{name.replace('_', '-')}={value}"
