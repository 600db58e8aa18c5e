"""Delays the removal of a running voter until the group can do without its rows as evidence."""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping

from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.logging_setup import fields
from ostraka_server.services.consistency.comparison import Comparer
from ostraka_server.services.hosting.hosted_group import HostedGroup
from ostraka_server.services.hosting.mover import Removal
from ostraka_server.wire.membership_pb2 import Notice

RETRY_S = 0.2
"""The pause before a range is compared again, because a departing voter has returned no hash."""

HASH_WAIT_S = 10.0
"""A departing voter that returns no hash for this long is removed without a comparison. Its disk may have failed."""

log = logging.getLogger("ostraka.group")


class Removals:
    """The `RemovalGuard` of the groups that this node leads. Call `start_comparisons` after each `wake_up`."""

    def __init__(
        self, hosted: Mapping[int, HostedGroup], comparer: Comparer, clock: Clock, wake_up: Callable[[], object]
    ) -> None:
        self._hosted = hosted
        self._comparer = comparer
        self._clock = clock
        self._wake_up = wake_up
        self._requested: dict[int, Collection[str]] = {}
        """The departing voters of the groups whose comparisons have yet to start."""
        self._comparisons: dict[int, asyncio.Task[None]] = {}

    def obstacle(self, removal: Removal) -> str:
        """Return what the move must wait for, or "". This requests a comparison if one is needed."""
        disputed = self._hosted[removal.group].check.disputed
        disputed_departing = disputed.intersection(removal.departing)
        if disputed_departing:
            node = min(disputed_departing)
            return (
                f"the replicas to agree, because node {node} may have the only correct rows: run `ostraka "
                "check` and rebuild the wrong replicas, or stop that node to remove it regardless"
            )

        # If the other voters can confirm the new ones, each confirmed replica replaces a departing one as evidence.
        copies = [node for node, notice in removal.joining.items() if notice.evidence == Notice.UNCONFIRMED_COPY]
        if copies and removal.has_witnesses and not disputed:
            return f"node {copies[0]} to compare its rows with the voters"
        confirmed = [node for node, notice in removal.joining.items() if notice.evidence == Notice.WITNESS]
        if len(confirmed) >= len(removal.departing):
            return ""

        # Otherwise the group loses evidence, so the leader first compares all rows itself.
        comparison = self._comparisons.get(removal.group)
        if comparison is None:
            self._requested[removal.group] = removal.departing
            self._wake_up()
        elif comparison.done():
            return ""
        return f"a comparison with the rows of node {', '.join(sorted(removal.departing))}"

    def forget(self, group: int) -> None:
        """Stop and forget the group's comparison, because its move has ended."""
        self._requested.pop(group, None)
        if (comparison := self._comparisons.pop(group, None)) is not None:
            comparison.cancel()

    def start_comparisons(self, tasks: asyncio.TaskGroup) -> None:
        """Start the requested comparisons in `tasks`."""
        while self._requested:
            group, departing = self._requested.popitem()
            if (hosted := self._hosted.get(group)) is not None:
                self._comparisons[group] = tasks.create_task(self._compare(hosted, {*departing}))

    async def _compare(self, hosted: HostedGroup, departing: set[str]) -> None:
        """Compare all rows of a group. The findings are recorded like those of any other comparison.

        A voter that returns no hash for `HASH_WAIT_S` is removed from `departing`. The walk ends once that is empty.
        """
        walk = self._comparer.walk(hosted, lambda: bool(departing))
        advanced_at = self._clock.now()
        async for result in walk:
            failures = dict.fromkeys(departing, result) if isinstance(result, Reply) else result.failures
            failed = sorted(departing.intersection(failures))
            if failed:
                if self._clock.now() >= advanced_at + HASH_WAIT_S:
                    node = failed[0]
                    details = fields(group=hosted.group.id, node=node, why=failures[node].error.message)
                    log.warning("removing a voter whose rows cannot be compared", extra=details)
                    departing.remove(node)
                await self._clock.sleep(RETRY_S)
                continue

            assert not isinstance(result, Reply), "an error counts as a failure of every departing voter"
            walk.advance(result)
            walk.adapt(result)
            advanced_at = self._clock.now()
