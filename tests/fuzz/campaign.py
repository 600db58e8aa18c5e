"""Runs many decoder cases and many lives.

Each depends only on the seed and its own number. A failure is minimized, and reported with a command to reproduce it.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.fuzz import (
    from_access,
    from_backups,
    from_caches,
    from_clients,
    from_connections,
    from_disk,
    from_etcd,
    from_nodes,
    from_peers,
    from_queues,
    traffic,
)
from tests.fuzz.bounds import bounded_memory, bounded_time
from tests.fuzz.decoder import Decoder
from tests.fuzz.lives import HOSTILE_MESSAGES, Life, kind_of
from tests.fuzz.minimise import minimise


@dataclass(slots=True)
class Tally:
    """The numbers of cases and of rejected cases per target, and the first failure of each target."""

    cases: Counter[str] = field(default_factory=Counter)
    rejected: Counter[str] = field(default_factory=Counter)
    failures: dict[str, str] = field(default_factory=dict)

    def add(self, other: Tally) -> None:
        """Add another tally to this one."""
        self.cases += other.cases
        self.rejected += other.rejected
        self.failures = other.failures | self.failures


@contextmanager
def all_decoders() -> Iterator[list[Decoder]]:
    """Yield all decoders of the project, and remove their temporary files afterwards."""
    recorded = traffic.record()
    with TemporaryDirectory() as directory:
        yield [
            *from_peers.decoders(recorded),
            *from_clients.decoders(recorded),
            *from_connections.decoders(),
            *from_nodes.decoders(recorded),
            *from_disk.decoders(Path(directory)),
            *from_etcd.decoders(),
            *from_access.decoders(),
            *from_queues.decoders(),
            *from_caches.decoders(),
            *from_backups.decoders(Path(directory)),
        ]


def fuzz_decoders(seed: int, numbers: Iterable[int]) -> Tally:
    """Run these decoder cases of a seed."""
    tally = Tally()
    with all_decoders() as decoders, bounded_memory():
        ends = list(accumulate(decoder.share for decoder in decoders))
        for number in numbers:
            random = Random(f"{seed} {number}")
            decoder = decoders[bisect_right(ends, random.randrange(ends[-1]))]
            if decoder.name not in tally.failures:
                try_one(decoder, decoder.case(random), tally)
    return tally


def try_one(decoder: Decoder, data: bytes, tally: Tally) -> None:
    """Run one case and add its result to the tally."""
    tally.cases[decoder.name] += 1
    error = _attempt(decoder, data)
    if isinstance(error, decoder.errors):
        tally.rejected[decoder.name] += 1
    elif error is not None:
        data = minimise(data, lambda shorter: type(_attempt(decoder, shorter)) is type(error))
        command = f"python -m tests.fuzz again {decoder.name!r} {data.hex()}"
        tally.failures[decoder.name] = f"{decoder.name}: {error!r:.300}\n  {command}"


def _attempt(decoder: Decoder, data: bytes) -> Exception | None:
    """Return the exception that the decoder raised, which is either a documented error or a failure."""
    try:
        with bounded_time():
            decoder.decode(data)
    except Exception as error:
        return error
    return None


def repeat_case(name: str, data: bytes) -> None:
    """Repeat one case for debugging, and let its exception propagate."""
    with all_decoders() as decoders:
        (decoder,) = [each for each in decoders if each.name == name]
        decoder.decode(data)


def fuzz_replicas(seed: int, numbers: Iterable[int]) -> Tally:
    """Run these lives of a seed."""
    tally = Tally()
    with bounded_memory():
        for number in numbers:
            kind = f"step: {kind_of(number).value}"
            tally.cases[kind] += HOSTILE_MESSAGES
            error, _ = _outcome(seed, number)
            if error is not None and kind not in tally.failures:
                tally.failures[kind] = f"{kind}: {error!r:.300}\n  {_shortest(seed, number, error)}"
    return tally


def _shortest(seed: int, number: int, error: Exception) -> str:
    """Return the command that reproduces the same failure with the fewest hostile messages."""
    every = tuple(range(HOSTILE_MESSAGES))
    only = minimise(every, lambda fewer: type(_outcome(seed, number, fewer)[0]) is type(error))
    _, hostile = _outcome(seed, number, only)
    hexes = " ".join(data.hex() for data in hostile)
    return f"python -m tests.fuzz life {seed} {number} {' '.join(map(str, only))}  # sent: {hexes}"


def _outcome(seed: int, number: int, only: Collection[object] | None = None) -> tuple[Exception | None, list[bytes]]:
    """Return the exception that ended a life, if any, and the hostile messages that were sent."""
    life = Life(seed, number)
    try:
        life.run(only)
    except Exception as error:
        return error, life.hostile
    return None, life.hostile
