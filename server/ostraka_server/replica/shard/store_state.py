"""The states of a replica's store. Only `Applier` makes the transitions.

```text
     start with a large store          any other start, if the store is not older than the log
               │                                          │
               ▼                    passed                ▼
           VERIFYING ────────────────────────────────▶ USABLE
               │                                        │   ▲
               │ damaged, and the                  lose │   │ replace_machine
               │ log is truncated                       ▼   │
               └──────────────────────────────────────▶  LOST ◀── any other start, if the store is older than the log
```

A replica votes in every state. The following conditions can hold in several states, so they are flags instead:

- `Applier.is_paused_at_split`, `is_store_frozen` and `borrows_store` are the steps of a split. A store can be lost
  during each of them, and a child shard that still borrows a store can itself be split.
- `Group.is_stalled`, `is_outvoted` and `is_closed` say whether the node should send requests to the replica.

Each flag is assigned only by the class that has it.
"""

from enum import Enum, auto


class StoreState(Enum):
    """Whether a replica can use its store and the state machine on top of it."""

    VERIFYING = auto()
    """The store is being verified after a start. Only its slot, epoch, voters and key range are known.

    The replica does not apply entries, serve reads or lead, but it needs no snapshot.
    """

    USABLE = auto()
    """The replica applies entries, serves reads and may lead."""

    LOST = auto()
    """The replica does not apply entries, serve reads or lead until it has a new state.

    Its store is damaged, has diverged, is older than the first entry of the log, or is being replaced or closed. A
    new learner and a child shard begin in this state, because their empty stores are older than their logs.
    """
