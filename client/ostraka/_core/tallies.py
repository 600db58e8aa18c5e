"""Stores the samples of `ostraka.prometheus` without a lock, in memory or in prometheus-client's multiprocess files.

Each recording takes a tally out of a pool, so that it is the only writer. A scrape adds up all tallies.

prometheus-client's `Counter` and `Histogram` cannot be used, because they take locks. A signal handler could make a
blocking call while its thread holds one, and a fork could copy one that is held.

In multiprocess mode, this module writes its own files with that library's `MmapedDict`, and names them with its
`process_identifier`. Neither has a documented interface, so the tests read the files with the library's collector.
"""

import functools
import itertools
import logging
import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from types import FunctionType
from typing import Final, Literal, NamedTuple

from prometheus_client import values
from prometheus_client.mmap_dict import MmapedDict, mmap_key

from ostraka._util import process

_logger: Final = logging.getLogger("ostraka")
_file_numbers: Final = itertools.count()


class Family(NamedTuple):
    """The definition of a metric."""

    name: str
    meaning: str
    kind: Literal["counter", "histogram"]


class Series(NamedTuple):
    """Identifies one sample of a metric."""

    family: Family
    suffix: str
    labels: tuple[tuple[str, str], ...]


class _MemoryTally:
    """Sums in the memory of this process."""

    def __init__(self) -> None:
        self.sums: dict[Series, float] = {}

    def add(self, series: Series, amount: float) -> None:
        self.sums[series] = self.sums.get(series, 0.0) + amount


def _process_identifier() -> object:
    """Return the text by which prometheus-client keeps the files of this process apart from those of others.

    Process IDs repeat between containers, so an application may have passed a function to `MultiProcessValue`. The
    library keeps that function only in the closures of the resulting class.
    """
    for kind in values.ValueClass.__mro__:
        for method in vars(kind).values():
            if isinstance(method, FunctionType) and method.__closure__:
                cells = dict(zip(method.__code__.co_freevars, method.__closure__, strict=True))
                if "process_identifier" in cells:
                    return cells["process_identifier"].cell_contents()
    return os.getpid()


class _FileTally:
    """Sums in files that `MultiProcessCollector` reads."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._name = f"ostraka-{next(_file_numbers)}_{_process_identifier()}"
        self._files: dict[str, MmapedDict] = {}
        self._keys: dict[Series, str] = {}

    def add(self, series: Series, amount: float) -> None:
        name, meaning, kind = series.family
        if kind not in self._files:  # The collector takes the kind from the start of the file's name.
            self._files[kind] = MmapedDict(self._directory / f"{kind}_{self._name}.db")  # type: ignore[no-untyped-call]
        if series not in self._keys:
            labels = dict(series.labels)
            self._keys[series] = mmap_key(name, name + series.suffix, list(labels), list(labels.values()), meaning)

        file = self._files[kind]
        key = self._keys[series]
        total, timestamp = file.read_value(key)  # type: ignore[no-untyped-call]
        file.write_value(key, total + amount, timestamp)  # type: ignore[no-untyped-call]


class Tallies:
    """Sums to which any thread, finalizer or signal handler can add. They start at zero in a forked process."""

    def __init__(self, directory: Path | None) -> None:
        """Keep the sums in the multiprocess `directory`, or in memory if there is none."""
        self._directory = directory
        self._idle: list[_MemoryTally | _FileTally] = []
        """The pool of tallies that have no writer. `pop` and `append` are atomic, so it needs no lock."""
        self._in_memory: list[_MemoryTally] = []
        """The tallies that `sums` adds up, whether they are idle or in use."""
        self._has_warned = False
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        process.retain(self._idle)
        self._idle = []
        self._in_memory = [self._zeros()]

    def _zeros(self) -> _MemoryTally:
        """Return a tally in which all current series exist, with the value zero."""
        tally = _MemoryTally()
        tally.sums = dict.fromkeys(self.sums(), 0.0)
        return tally

    def add(self, amounts: Iterable[tuple[Series, float]]) -> None:
        """Add an amount to each series. A file that cannot be written causes one warning, and no exception."""
        try:
            tally = self._idle.pop()
        except IndexError:
            tally = self._new_tally()

        try:
            for series, amount in amounts:
                tally.add(series, amount)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                _logger.warning("cannot record the client's metrics: %s; check PROMETHEUS_MULTIPROC_DIR", error)

        # After any other exception, the tally may be inconsistent. It still counts, but is not written again.
        self._idle.append(tally)

    def sums(self) -> dict[Series, float]:
        """Return the sums that are kept in memory."""
        sums = defaultdict[Series, float](float)
        # The loops use copies, because another thread may add a tally or a series meanwhile.
        for tally in self._in_memory.copy():
            for series, amount in tally.sums.copy().items():
                sums[series] += amount
        return sums

    def _new_tally(self) -> _MemoryTally | _FileTally:
        if self._directory is not None:
            return _FileTally(self._directory)
        tally = _MemoryTally()
        self._in_memory.append(tally)
        return tally


@functools.cache
def tallies_in(directory: Path) -> Tallies:
    """Return the sums in a multiprocess directory. All clients share them, because files are never deleted."""
    return Tallies(directory)
