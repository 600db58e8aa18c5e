"""The log state of a shard whose replica has been deleted: a promise and a truncation, without a store.

The promise keeps a later replica of the same shard from voting in an earlier epoch. The truncation keeps it from
starting with an older state, such as that of a parent shard which applies its split late.
"""

from ostraka_server.base.values import Ballot
from ostraka_server.replica.disk.log import AcceptorLog, RecoveredGroup
from ostraka_server.replica.disk.store import ConnectionFactory
from ostraka_server.rules.epochs import FIRST_EPOCH, recovery_ballot, round_before


def skip_to(log: AcceptorLog, group: int, epoch: int, base: int) -> RecoveredGroup:
    """Durably promise an epoch, and drop a group's decided entries. Return the state that remains. This blocks.

    All slots through `base` must be decided. An `epoch` that is not above the promise leaves the promise as it is.
    """
    state = log.state(group)
    if epoch > state.promised.epoch:
        # This ballot excludes all earlier epochs, but is below every ballot that a leader of `epoch` can use.
        log.promise(group, Ballot(epoch, round_before(epoch), replica=0))
    log.truncate(group, max(base, state.decided_through))
    log.flush()
    return log.read_group(group)


def freeze(log: AcceptorLog, group: int, epoch: int) -> None:
    """Durably promise the ballot of a recovery, unless the group has reached its epoch. This blocks."""
    if epoch > log.state(group).promised.epoch:
        log.promise(group, recovery_ballot(epoch))
        log.flush()


def is_tombstone(log: AcceptorLog, group: int, store: ConnectionFactory, *, is_founder: bool) -> bool:
    """Return whether a starting node leaves a shard closed, because it has neither a store nor decided entries of it.

    A voter whose store is missing can look the same. It has nothing to serve, and the first notice reopens it. That
    does not apply to a founder in the first epoch, because its peers may run a release that sends no notices.
    """
    promised, decided_through, base = log.state(group)
    if is_founder and promised.epoch <= FIRST_EPOCH:
        return False
    return decided_through == base and not store.size
