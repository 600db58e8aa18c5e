"""The blocking iterator over a range of keys."""

from collections.abc import Iterator
from typing import NoReturn

from ostraka._blocking.loop.portal import Portal
from ostraka._core.calls.scan import Scan, no_truth_value
from ostraka._protocol.position import Position
from ostraka._protocol.values import KeyValue
from ostraka._util.public import public

__all__ = ["Rows"]


@public("ostraka")
class Rows(Iterator[KeyValue]):
    """An iterator over the keys that `Client.range` returns. Iterating raises the exceptions of `Client.range`.

    You can stop iterating at any time, because the nodes keep no state for a scan.
    """

    def __init__(self, portal: Portal, scan: Scan) -> None:
        self._portal = portal
        self._scan = scan
        self._page: Iterator[KeyValue] = iter(())
        self._is_closed = False

    def __repr__(self) -> str:
        return f"<ostraka.Rows {self._scan._describe()}>"

    def __bool__(self) -> NoReturn:
        raise no_truth_value()

    def __next__(self) -> KeyValue:
        while (row := next(self._page, None)) is None:
            if self._is_closed or self._scan.ended:
                raise StopIteration
            self._page = iter(self._portal.run(self._scan.page()))
        return row

    def close(self) -> None:
        """End the iteration. Calling this method is optional."""
        self._is_closed = True
        self._page = iter(())

    @property
    def revision(self) -> int:
        """The revision that the scan reads (the highest one if it spans shards), or 0 before the first page."""
        return self._scan.revision

    @property
    def position(self) -> Position | None:
        """The revision of each shard that the scan reads, or None before the first page.

        Pass it as `revision=` to read the same snapshot again.
        """
        return self._scan.position
