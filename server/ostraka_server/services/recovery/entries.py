"""Builds the entries that a recovery decides without a quorum. Nothing here performs I/O."""

from collections.abc import Collection

from google.protobuf.message import DecodeError

from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.recovery_pb2 import KnownShard, LogPage, RecoveryPlan
from ostraka_server.base.levels import Level
from ostraka_server.routing.gateway.routing import LAYOUT_KEY, SYSTEM_GROUP
from ostraka_server.rules.epochs import Voters, encode_seal, encode_voters
from ostraka_server.wire.entry_pb2 import Entry, RepeatedSplit, Split


class ForcedEntries:
    """Builds the payloads with which one group continues under a plan."""

    def __init__(self, plan: RecoveryPlan, group: int, voters: Voters, wall_ms: int) -> None:
        """Create the builder. `voters` are those of the epoch after the recovery, and `wall_ms` is the current time."""
        self._plan = plan
        self._group = group
        self._voters = voters
        self._wall_ms = wall_ms

    def adopted(self, pages: Collection[LogPage], first: int, last: int, *, is_own_log: bool) -> list[bytes]:
        """Return a payload for each slot in [first, last]: the one with the highest ballot, or an empty entry.

        An entry of the group's own log stays as it is if it is known to be decided and has only commands. Any other
        entry may differ from what the lost nodes have decided, so it first skips the revisions that they may have used.
        A client may already have seen a lower revision for such a write. That cannot be avoided, because no survivor
        knows whether it has the chosen entry.
        """
        entries = [entry for page in pages for entry in page.entries]
        # In the order of the ballots, the entry with the highest one replaces the others of its slot.
        payload_by_slot = {entry.slot: entry.payload for entry in sorted(entries, key=_ballot)}
        decided_slots = {entry.slot for page in pages for entry in page.entries if entry.slot <= page.decided_slot}

        payloads = []
        for slot in range(first, last + 1):
            original = _parsed(payload_by_slot.get(slot, b""))
            entry = self._only_commands(original)
            is_unchanged = is_own_log and slot in decided_slots and entry == original
            # The registration of a session may be among the lost entries. Its later writes must still be executed.
            if slot not in payload_by_slot or not is_own_log:
                entry.follows_loss = True
            payloads.append(payload_by_slot[slot] if is_unchanged else self._encode_with_revision_skip(entry))
        return payloads

    def empty(self) -> bytes:
        """Return an entry without commands, which takes the place of lost ones."""
        return self._encode_with_revision_skip(Entry(follows_loss=True))

    def split(self, shard: KnownShard, *, creates_child: bool) -> bytes:
        """Return an entry that repeats a split. Unless it creates the child, it only shrinks the key range."""
        voters = encode_voters(self._voters) if creates_child else ()
        repeated = RepeatedSplit(revision=shard.revision, epoch=self._plan.epoch + 1, voters=voters)
        return self._encode_with_revision_skip(Entry(split=Split(group=shard.shard, at=shard.start, repeated=repeated)))

    def seal(self) -> bytes:
        """Return the forced seal, which is the last entry of a recovery."""
        # Protobuf parses two concatenated messages as one that has the fields of both.
        return encode_seal(self._plan.epoch, self._voters, forced=True) + self._encode_with_revision_skip(Entry())

    def _only_commands(self, original: Entry) -> Entry:
        """Return an entry without its changes to the voters and the shard layout, which the plan determines.

        Letting an adopted seal take effect would need a round of recovery for each epoch.
        """
        entry = Entry()
        entry.CopyFrom(original)
        entry.ClearField("seal")
        entry.ClearField("split")
        if self._group == SYSTEM_GROUP:
            entry.commands[:] = [command for command in original.commands if not _publishes_layout(command)]
        return entry

    def _encode_with_revision_skip(self, entry: Entry) -> bytes:
        """Return the payload of an entry that first skips the revisions which the lost nodes may have used."""
        entry.format = max(entry.format, Level.MEMBERSHIP)
        entry.wall_ms = self._wall_ms
        entry.skip_to_revision = self._plan.revision
        return entry.SerializeToString()


def _ballot(entry: LogPage.Entry) -> tuple[int, int, int]:
    return entry.epoch, entry.round, entry.replica


def _parsed(payload: bytes) -> Entry:
    """Parse an accepted entry. Bytes that no leader proposes become an empty entry, so that the recovery continues."""
    try:
        return Entry.FromString(payload)
    except DecodeError:
        return Entry()


def _publishes_layout(data: bytes) -> bool:
    try:
        return any(operation.put.key == LAYOUT_KEY for operation in Command.FromString(data).txn.then)
    except DecodeError:
        return False
