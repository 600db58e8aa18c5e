"""Finds the obstacles to an import and estimates its duration. It only reads, so etcd's programs can keep running.

It applies the import's own tests to the shard, the leases and the sizes, but collects their errors instead of ending
with the first. It does not judge free disk space, but reports the size of the data.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from math import ceil
from typing import Final, NamedTuple

from ostraka._core.state.base import core_of
from ostraka._protocol.etcd_prefix import DEFAULT_PREFIX
from ostraka.backup._restore_steps import Steps
from ostraka_cli.etcd.connection import Etcd, SourceError, SourceUnavailable
from ostraka_cli.etcd.importer import ImportRejected, Shard, Show, StepProgress, not_empty_error
from ostraka_cli.etcd.sizes import Sizes
from ostraka_cli.etcd.source import Source
lazy from ostraka.aio import Client

STORED_ROWS_PER_S: Final = 15_000
STORED_BYTES_PER_S: Final = 15 << 20
"""The assumed rates of storing and verifying. They cannot be measured without writing."""

_LEASES_SHARE: Final = 0.1
"""The fraction of the progress that stands for checking the leases."""


class Checked(NamedTuple):
    """The result of a check."""

    keys: int
    leases: int
    size_bytes: int
    """The size of the keys and values that can be stored."""
    expected_seconds: int
    has_writers: bool
    """Whether etcd's revision has advanced during the check."""
    obstacles: list[str]
    """Each names a problem that would make the import fail, and its remedy."""


async def check_import(client: Client, etcd: Etcd, show: Show = lambda *_: None) -> Checked:
    """Read everything that an import would copy, and return what would make it fail.

    Raises:
        SourceError: etcd is unavailable, or does not allow its keys to be read.
        OstrakaError: The cluster could not be reached, or the caller is no admin.
    """
    return await _Check(client, etcd, show).run()


class _Check:
    """One run of `check_import`."""

    def __init__(self, client: Client, etcd: Etcd, show: Show) -> None:
        self._client = client
        self._etcd = etcd
        self._show = show
        self._obstacles: list[str] = []

    async def run(self) -> Checked:
        clock = core_of(self._client).clock
        source = await Source.current(self._etcd)  # This also sets etcd's `cluster_id`, which `_check_target` needs.
        prefix = await self._check_target()

        began = clock.now()
        leases = await self._check_leases(source)
        size_bytes = await self._check_keys(source, Sizes(Steps(self._client), prefix))
        reading_s = clock.now() - began

        storing_s = (source.keys + leases) / STORED_ROWS_PER_S + size_bytes / STORED_BYTES_PER_S
        has_writers = await source.current_revision() != source.revision
        return Checked(
            keys=source.keys,
            leases=leases,
            size_bytes=size_bytes,
            expected_seconds=ceil(reading_s + storing_s),
            has_writers=has_writers,
            obstacles=self._obstacles,
        )

    async def _check_target(self) -> bytes:
        """Check the shard, and return its prefix. Until the API is enabled, the default prefix is assumed."""
        with self._recording_obstacle():
            shard = await Shard.find(self._client)
            shard.check_source(self._etcd)
            if not (shard.state.closed or shard.state.empty):
                raise not_empty_error(shard.prefix, shard.state)

        status = await self._client.etcd_status()
        return status.prefix if status.enabled else DEFAULT_PREFIX

    async def _check_leases(self, source: Source) -> int:
        """Check every lease, and return their number."""
        ids = list[int]()
        with self._recording_obstacle():
            ids = await source.lease_ids()
        progress = StepProgress(self._show, "checking", len(ids), "lease", start=0.0, end=_LEASES_SHARE)

        async def read(lease_id: int) -> None:
            with self._recording_obstacle():
                await source.lease(lease_id)
            progress.advance(1)

        await source.for_each_lease(ids, read)
        return len(ids)

    async def _check_keys(self, source: Source, sizes: Sizes) -> int:
        """Check every key, and return the size of those that can be stored."""
        size_bytes = 0
        progress = StepProgress(self._show, "checking", source.keys, "key", start=_LEASES_SHARE, end=1.0)
        async for page in source.latest_pages(on_too_large=lambda error: self._obstacles.append(str(error))):
            for kv in page:
                with self._recording_obstacle():
                    await sizes.check(kv.key, kv.value)
                    size_bytes += len(kv.key) + len(kv.value)
            progress.advance(len(page))
        return size_bytes

    @contextmanager
    def _recording_obstacle(self) -> Iterator[None]:
        """Suppress an error that would end the import, and record it as an obstacle. SourceUnavailable is raised."""
        try:
            yield
        except SourceUnavailable:
            raise
        except (ImportRejected, SourceError) as error:
            self._obstacles.append(str(error))
