"""Loads etcd's data into the shard of the etcd prefix, with the steps of a restore. DESIGN.md explains their order.

During an import, the shard is *closed*: it rejects all requests except the steps that carry its current run id.
"""

from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, closing, contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

from ostraka._core.state.base import core_of
from ostraka._protocol import row_hash
from ostraka._protocol.etcd_prefix import IMPORT_NAME, how_to_resume
from ostraka._protocol.key_ranges import END_OF_KEYS, SMALLEST_KEY, prefix_end
from ostraka._protocol.row_hash import RowFields
from ostraka._util.phrases import counted
from ostraka.backup._replica_checks import hash_shard
from ostraka.backup._restore_import import LeaseTable, import_rows
from ostraka.backup._restore_steps import Steps
from ostraka.backup.model import TTL_MS_MIN, Lease
from ostraka.errors import OstrakaError, Permanent, Retryable
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.restore_pb2 import RestoreFinishRequest, RestoreResetRequest, RestoreResponse
from ostraka_cli.etcd.connection import Etcd, SourceError
from ostraka_cli.etcd.sizes import Sizes
from ostraka_cli.etcd.source import Source, shown
lazy from ostraka.aio import Client

REVISION_GAP: Final = 1_000_000
"""The number of revisions that are skipped. It exceeds those that etcd can still use for the expiry of its leases."""

CHECK_INTERVAL_S: Final = 5.0
"""How often etcd is checked for writes during the copy, so that a long import fails early."""

# The fractions of the progress at which the copying and the verification start. The leases are read first.
_COPYING_STARTS: Final = 0.1
_VERIFYING_STARTS: Final = 0.85

_ABANDONED: Final = f"{IMPORT_NAME}data that is being discarded"
"""The name under which `abandon_import` closes the shard. It distinguishes that run from a completed import."""

type Show = Callable[[float, str], None]
"""Receives the completed fraction of the import, and a description of the current step."""


class ImportRejected(Exception):
    """The prefix cannot receive an import. Nothing was changed. The message names the problem and the remedy."""


class ImportIncomplete(Exception):
    """The import has failed, and may have left the prefix closed. The message names the cause."""


class Imported(NamedTuple):
    """The result of an import."""

    keys: int
    leases: int
    source_revision: int
    """The revision of etcd whose state was copied."""
    revision: int
    """The revision at which the shard continues."""


async def import_etcd(client: Client, etcd: Etcd, show: Show = lambda *_: None) -> Imported:
    """Copy the keys and leases of etcd into the empty etcd prefix, in place of those of an unfinished import.

    Raises:
        ImportRejected: The API is not enabled, or its prefix is not empty.
        SourceError: etcd is unavailable, is being written to, or has data that cannot be stored. Nothing was changed.
        OstrakaError: The cluster could not be reached. Nothing was changed.
        ImportIncomplete: One of these problems has occurred after the prefix was closed.
    """
    shard = await Shard.find(client)
    source = await Source.current(etcd)  # etcd's first response also sets `etcd.cluster_id`.
    shard.check_source(etcd)
    name = f"{IMPORT_NAME}cluster {etcd.cluster_id:x} at revision {source.revision}"

    state = shard.state
    if not (state.closed or state.empty):
        # If this very import has finished and nothing was written since, only its response was lost.
        is_finished = state.backup == name and state.header.revision == state.finish_revision
        if not is_finished:
            raise not_empty_error(shard.prefix, state)
        return Imported(source.keys, state.leases, source.revision, state.finish_revision)

    with closing(LeaseTable()) as leases:
        return await _Import(client, shard, source, leases, show).run(name)


async def abandon_import(client: Client) -> bool:
    """Discard the data of an unfinished import, and open the prefix. Return False if there is no such import.

    It raises like `import_etcd`.
    """
    shard = await Shard.find(client)
    if not shard.state.closed:
        return False
    await shard.close_and_clear(_ABANDONED)
    with _as_incomplete():
        await shard.open(revision=0)
    return True


class Shard:
    """The shard of the etcd prefix, and its state after the latest step."""

    def __init__(self, client: Client, prefix: bytes, state: RestoreResponse) -> None:
        self.prefix = prefix
        self.state = state
        self.steps = Steps(client)
        self.key = prefix or SMALLEST_KEY
        self.run_id = 0
        """The random id with which this attempt has closed the shard. The shard rejects steps with another id."""
        self._ids = core_of(client).ids

    @classmethod
    async def find(cls, client: Client) -> Shard:
        """Return the shard in its current state. Raises ImportRejected if no import can use it."""
        status = await client.etcd_status()
        if not status.enabled:
            raise ImportRejected("etcd's API is not enabled: run `ostraka etcd enable` first")

        start = status.prefix or SMALLEST_KEY
        state = await Steps(client).state(start)
        shard_range = (state.start or SMALLEST_KEY, state.end or END_OF_KEYS)
        if shard_range != (start, prefix_end(status.prefix)):
            raise ImportRejected("the etcd prefix does not have a shard of its own: run `ostraka etcd enable` again")
        if state.closed and not state.backup.startswith(IMPORT_NAME):
            raise ImportRejected(f"a restore of {state.backup} has not finished: {how_to_resume(state.backup)}")
        return cls(client, status.prefix, state)

    def check_source(self, etcd: Etcd) -> None:
        """Raise ImportRejected if the etcd that has responded is the cluster of this shard."""
        if etcd.cluster_id == self.state.header.cluster:
            raise ImportRejected("the endpoint belongs to this Ostraka cluster: pass a client URL of etcd")

    async def close_and_clear(self, name: str) -> None:
        """Close the shard, or take it over from an earlier attempt and discard what that has imported."""
        self.run_id = self.state.run  # The first reset must name the run that it replaces.

        # These errors mean that a reset was not applied. If the first reset fails so, the shard is still unchanged.
        with _as_incomplete(unless=(Permanent, Retryable)):
            await self._reset(name)

        # Each reset discards only a part of the rows.
        with _as_incomplete():
            while not (await self.refresh()).empty:
                await self._reset(name)

    async def refresh(self) -> RestoreResponse:
        self.state = await self.steps.state(self.key)
        return self.state

    async def open(self, revision: int) -> None:
        """Open the shard, and raise its revision to at least `revision`. With 0, the shard keeps its revision."""
        finish = RestoreFinishRequest(key=self.key, run=self.run_id, revision=revision)
        await self.steps.write(Command(restore_finish=finish), self.key)

    async def _reset(self, name: str) -> None:
        """Replace the shard's run, so that the steps of an earlier attempt fail from now on."""
        run_id = self._ids.getrandbits(64) or 1  # 0 means that a shard has had no run.
        reset = RestoreResetRequest(key=self.key, run=run_id, backup=name, previous_run=self.run_id)
        await self.steps.write(Command(restore_reset=reset), self.key)
        self.run_id = run_id


class _Import:
    """One attempt to import a state of etcd."""

    def __init__(self, client: Client, shard: Shard, source: Source, leases: LeaseTable, show: Show) -> None:
        self._client = client
        self._shard = shard
        self._source = source
        self._leases = leases
        self._show = show
        self._clock = core_of(client).clock
        self._row_hash = 0
        self._sizes = Sizes(shard.steps, shard.prefix)

    async def run(self, name: str) -> Imported:
        shard = self._shard
        source = self._source
        await self._read_leases()
        await source.check_unchanged()

        self._show(_COPYING_STARTS, "emptying the prefix" if shard.state.closed else "closing the prefix")
        await shard.close_and_clear(name)
        with _as_incomplete():
            async with aclosing(self._rows()) as rows:
                progress = StepProgress(self._show, "copying", source.keys, "key", _COPYING_STARTS, _VERIFYING_STARTS)
                await import_rows(shard.steps, shard.run_id, rows, self._leases, shard.prefix, progress.advance)
            await self._verify()
            await source.check_unchanged()

            # Expiring leases may still create revisions in etcd, which its clients see. The shard must not reuse them.
            revision = max(source.checked_revision + REVISION_GAP, shard.state.header.revision + 1)
            await shard.open(revision)
        return Imported(source.keys, len(self._leases), source.revision, revision)

    async def _read_leases(self) -> None:
        ids = await self._source.lease_ids()
        progress = StepProgress(self._show, "reading", len(ids), "lease", 0.0, _COPYING_STARTS)

        async def read(lease_id: int) -> None:
            lease = await self._source.lease(lease_id)
            if lease is not None:
                self._leases.add([lease])
            progress.advance(1)

        await self._source.for_each_lease(ids, read)

    async def _rows(self) -> AsyncGenerator[Sequence[RowFields]]:
        """Yield the pages of etcd as rows that can be stored and whose leases are known, and hash them."""
        prefix = self._shard.prefix
        checked_at = self._clock.now()
        async for page in self._source.pages():
            rows = [
                (prefix + kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in page
            ]
            for kv in page:
                await self._sizes.check(kv.key, kv.value)
            await self._add_unlisted_leases({kv.lease for kv in page if kv.lease})

            self._row_hash = row_hash.combine(self._row_hash, row_hash.hash_rows(rows))
            yield rows

            if self._clock.now() >= checked_at + CHECK_INTERVAL_S:
                await self._source.check_unchanged()
                checked_at = self._clock.now()

    async def _add_unlisted_leases(self, lease_ids: set[int]) -> None:
        """Read those of the leases that etcd has not listed, and add them to the table.

        Such a lease has ended, or the member that listed the leases was lagging. Only etcd's leader can decide that.
        An ended lease is imported with no time left, and expires with its keys.
        """
        for lease_id in sorted(lease_ids):
            if lease_id not in self._leases:
                lease = await self._source.lease(lease_id)
                self._leases.add([lease or Lease(lease_id, TTL_MS_MIN, remaining_ms=0)])

    async def _verify(self) -> None:
        """Compare the shard with the rows that were read, and with the number of keys that etcd has counted."""
        keys = self._source.keys
        leases = len(self._leases)
        progress = StepProgress(self._show, "verifying", keys, "key", _VERIFYING_STARTS, 1.0)
        stored = await hash_shard(self._client, self._shard.state.header.shard, advance=progress.advance)
        state = await self._shard.refresh()
        if state.run != self._shard.run_id:
            raise ImportIncomplete("another `ostraka etcd import` has taken over: let that one finish")
        if (stored.row_hash, stored.keys, state.leases) != (self._row_hash, keys, leases):
            raise ImportIncomplete(
                f"the copy differs from etcd's data. It has {counted(stored.keys, 'key')} and "
                f"{counted(state.leases, 'lease')}, and etcd has {keys} and {leases}: compare etcd's members with "
                "`etcdctl endpoint hashkv`, and run `ostraka check`"
            )


@dataclass(slots=True)
class StepProgress:
    """Reports the progress of one step, which takes the fractions from `start` to `end` of the command."""

    show: Show
    verb: str
    total: int
    noun: str
    start: float
    end: float
    done: int = 0

    def advance(self, count: int) -> None:
        """Report that `count` more items are done."""
        self.done += count
        of_step = min(1, self.done / max(1, self.total))
        of_command = self.start + (self.end - self.start) * of_step
        self.show(of_command, f"{self.verb} {self.noun}s: {self.done:,} of {self.total:,}")


def not_empty_error(prefix: bytes, state: RestoreResponse) -> ImportRejected:
    """Build the error for a shard that has data."""
    is_imported = state.backup.startswith(IMPORT_NAME) and state.backup != _ABANDONED
    earlier = f"the import of {state.backup} has completed, and " if is_imported else ""
    leases = f", and has {counted(state.leases, 'lease')}" if state.leases else ""
    return ImportRejected(
        f"{earlier}the prefix {shown(prefix)} is not empty. Its shard must have no keys, leases or locks{leases}: "
        "stop its clients, delete the keys and revoke the leases, if they may be replaced"
    )


@contextmanager
def _as_incomplete(unless: tuple[type[OstrakaError], ...] = ()) -> Iterator[None]:
    """Convert errors, except `unless`, to ImportIncomplete. Their own remedies would say that nothing was changed."""
    try:
        yield
    except unless:
        raise
    except SourceError as error:
        raise ImportIncomplete(str(error)) from error
    except OstrakaError as error:
        raise ImportIncomplete(f"{error.what}: {error.why}") from error
