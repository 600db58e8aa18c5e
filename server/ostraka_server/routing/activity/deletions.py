"""Adds up the deletes of each client, so that a mass deletion is reported however it is divided into requests."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from ostraka._protocol.recipe_keys import ROOT, is_holder_key
from ostraka._util.clock import Clock, Timer
from ostraka_server.routing.activity.records import KEY_BYTES_MAX, Write

LARGE_DELETE_KEYS: Final = 1000
"""The number of keys from which a series of deletes is reported."""

SEPARATE_KEYS: Final = 2 * LARGE_DELETE_KEYS
"""A request that deletes this many keys is reported separately. The pages of a divided delete are smaller."""

PAUSE_S: Final = 10.0
"""The time without a delete that ends a series."""

PERIOD_S: Final = 600.0
"""The time after which a series that continues is reported, and is counted from zero again."""

SERIES_MAX: Final = 10_000
"""The number of series above which the oldest one ends early."""

PLACES_MAX: Final = 3
"""The number of keys or ranges that a deletion lists."""

_CHECK_INTERVAL_S: Final = 1.0


@dataclass(slots=True)
class Deletion:
    """The keys that one client has deleted, with one request or with several."""

    user: str
    address: str
    """The address of the connection, or only its host if there were several."""
    began_at: float
    ended_at: float
    keys: int = 0
    requests: int = 0
    revision: int = 0
    """The revision of the last request, or 0 if it has several."""
    ends_leases: bool = False
    """Whether the deletion includes the keys of leases, which are unknown."""
    places: list[tuple[bytes, bytes | None]] = field(default_factory=list)
    """The first distinct ranges. One more than `PLACES_MAX` is kept, to show that some will not be listed."""
    lowest: bytes = b""
    """The shortened lower bound of all ranges."""
    highest: bytes | None = b""
    """The shortened upper bound of all ranges, or None if one is unbounded."""

    def add(self, deletes: Iterable[Write]) -> None:
        """Count the deletes of one request."""
        self.requests += 1
        for delete in deletes:
            self.keys += delete.deleted or 0
            if delete.ends_lease:
                self.ends_leases = True
                continue

            upper_bound = delete.start if delete.is_single else delete.end
            if not self.places or delete.start < self.lowest:  # `places` is empty only for the first range.
                self.lowest = delete.start[:KEY_BYTES_MAX]
            if self.highest is not None and (upper_bound is None or upper_bound > self.highest):
                self.highest = None if upper_bound is None else upper_bound[:KEY_BYTES_MAX]

            place = delete.start, delete.end
            if len(self.places) <= PLACES_MAX and place not in self.places:
                self.places.append(place)


@dataclass(slots=True)
class _Series:
    deletion: Deletion
    """The deletes of the current period."""
    reported_keys: int = 0
    """The number of keys in the last report of this period."""
    is_large: bool = False
    """Whether this period or the previous one has reached `LARGE_DELETE_KEYS`."""


class Deletions:
    """The running series of deletes on one node: one for each user and host."""

    def __init__(self, clock: Clock, report: Callable[[Deletion], None]) -> None:
        """Create the counter. `report` must not keep its argument, which may still grow."""
        self._clock = clock
        self._report = report
        self._series: dict[tuple[str, str], _Series] = {}
        self._timer: Timer | None = None

    def add(self, user: str, address: str, deletes: Sequence[Write], revision: int, now: float) -> None:
        """Count the applied deletes of one request."""
        if sum([delete.deleted or 0 for delete in deletes]) >= SEPARATE_KEYS:
            deletion = Deletion(user, address, began_at=now, ended_at=now, revision=revision)
            deletion.add(deletes)
            self._report(deletion)
            return

        host = address.rpartition(":")[0]  # A script may open a connection for each key.
        series = self._series.get((user, host))
        if series is None:
            series = _Series(Deletion(user, address, began_at=now, ended_at=now))
            self._series[user, host] = series
            if len(self._series) > SERIES_MAX:
                oldest = next(iter(self._series))
                self._report_if_due(self._series.pop(oldest))
            self._schedule()
        elif now >= series.deletion.began_at + PERIOD_S:
            # A series that continues is reported in each period, so that steady deletes hide no mass deletion.
            self._report_if_due(series)
            is_large = series.deletion.keys >= LARGE_DELETE_KEYS
            series = _Series(Deletion(user, address, began_at=now, ended_at=now), is_large=is_large)
            self._series[user, host] = series

        deletion = series.deletion
        deletion.add(deletes)
        deletion.ended_at = now
        deletion.revision = revision
        if address != deletion.address:
            deletion.address = host

        # A series is reported as soon as it is large, so that a crash cannot hide it, and again when it ends.
        if deletion.keys >= LARGE_DELETE_KEYS and not series.is_large:
            series.is_large = True
            self._report_if_due(series)

    def flush(self) -> None:
        """End all series. Call this when the node stops."""
        for series in self._series.values():
            self._report_if_due(series)
        self._series.clear()

        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _report_if_due(self, series: _Series) -> None:
        """Report a series if it is large, and has grown since its last report."""
        if series.is_large and series.deletion.keys > series.reported_keys:
            series.reported_keys = series.deletion.keys
            self._report(series.deletion)

    def _schedule(self) -> None:
        if self._series and self._timer is None:
            self._timer = self._clock.call_at(self._clock.now() + _CHECK_INTERVAL_S, self._end_paused)

    def _end_paused(self) -> None:
        self._timer = None
        since = self._clock.now() - PAUSE_S
        paused = [client for client, series in self._series.items() if series.deletion.ended_at <= since]
        for client in paused:
            self._report_if_due(self._series.pop(client))
        self._schedule()


def data_deletes(writes: Iterable[Write]) -> list[Write]:
    """Return the deletes of one operation, except those with which a recipe finishes or moves a job or a holder."""
    deletes = []
    is_routine = False
    for write in writes:
        if write.deleted:
            deletes.append(write)
        # A recipe's own steps are recognized by a put under its prefix, or by a write to a claim or a holder.
        if write.start.startswith(ROOT) and (write.action == "put" or (write.is_single and is_holder_key(write.start))):
            is_routine = True

    if not is_routine:
        return deletes
    return [delete for delete in deletes if not (delete.is_single and delete.start.startswith(ROOT))]
