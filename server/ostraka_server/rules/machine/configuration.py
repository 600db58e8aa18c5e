"""The epoch and the voters of a group, as of the last applied entry.

Rule 1. A group without the record is in the first epoch, whose voters are the founders. The machine does not know them.
Rule 2. A seal changes the configuration only if it names the current epoch, or if it is forced and names a later one.
Rule 3. A child shard starts with the epoch and the voters that its parent had at the split. Its epoch begins there.
"""

from collections.abc import Iterable, Mapping

from ostraka_server.rules.epochs import FIRST_EPOCH, Configuration, encode_voters
from ostraka_server.rules.machine.records import MalformedRecord, decoded
from ostraka_server.wire.entry_pb2 import Voter
from ostraka_server.wire.record_pb2 import Configuration as Record

CONFIGURATION_RECORD = b"configuration"


def recorded_configuration(epoch: int, voters: Iterable[Voter], began: int) -> Configuration:
    """Return the configuration that a metadata record describes. Raises MalformedRecord."""
    configuration = Configuration(epoch, {voter.replica: voter.node for voter in voters}, began)
    if epoch <= FIRST_EPOCH or not configuration.voters:
        raise MalformedRecord("a record in the checkpoint has an invalid epoch, or an epoch without voters")
    return configuration


class StoredConfiguration:
    """Tracks a group's configuration. It is saved in checkpoints once the first epoch has ended."""

    def __init__(self) -> None:
        self.current: Configuration | None = None
        """The configuration, or None in the first epoch."""
        self.forced_slot = 0
        """The slot of the latest seal that a recovery has forced, or 0."""
        self._is_changed = False

    @property
    def epoch(self) -> int:
        """The epoch in which the next entry is decided."""
        return FIRST_EPOCH if self.current is None else self.current.epoch

    def load(self, records: Mapping[bytes, bytes]) -> None:
        if CONFIGURATION_RECORD in records:
            record = decoded(Record, records[CONFIGURATION_RECORD])
            self.current = recorded_configuration(record.epoch, record.voters, record.began)
            self.forced_slot = record.forced_slot

    def begin_after(self, slot: int, first: Configuration | None) -> None:
        """Let an epoch that was inherited from the parent shard begin at `slot`, the slot of the split.

        `first` is the configuration that the split has named. It is later than the parent's only in a recovery.
        """
        if first is not None and first.epoch > self.epoch:
            self.enter(first)
        elif self.current is not None and self.current.began < slot:
            self.current = self.current._replace(began=slot)

    def enter(self, configuration: Configuration) -> None:
        """Begin the epoch that a seal has named."""
        if configuration.epoch > self.epoch + 1:  # Only a seal that a recovery has forced skips an epoch.
            self.forced_slot = configuration.began
        self.current = configuration
        self._is_changed = True

    def changed(self) -> Mapping[bytes, bytes | None]:
        if self.current is None or not self._is_changed:
            return {}
        self._is_changed = False
        epoch, voters, began = self.current
        record = Record(epoch=epoch, voters=encode_voters(voters), began=began, forced_slot=self.forced_slot)
        return {CONFIGURATION_RECORD: record.SerializeToString()}
