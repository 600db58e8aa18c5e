"""Consistency checkers for recorded histories of a key-value store.

Record each operation with its result, and then check whether the history is linearizable:

    history = History(clock.now)
    with history.put(process, key, value) as call:
        call.ok(revision=(await client.put(key, value)).revision)
    ...
    result = check_linearizable(history.operations())
    assert result.ok, str(result)

`ostraka.checking.transactions` checks whether transactions are serializable.

The package shares no logic with the SDK or the server. DESIGN.md describes the algorithms.
"""

from ostraka.checking._acknowledged import Gap, LostWrite, longest_gap, lost_writes
from ostraka.checking._calls import Outcome
from ostraka.checking._explain import Violation
from ostraka.checking._history import Call, History, Kind, Operation
from ostraka.checking._jsonl import dump_operations, load_operations
from ostraka.checking._linearizability import Result, Verdict, check_linearizable

__all__ = [
    "Call",
    "Gap",
    "History",
    "Kind",
    "LostWrite",
    "Operation",
    "Outcome",
    "Result",
    "Verdict",
    "Violation",
    "check_linearizable",
    "dump_operations",
    "load_operations",
    "longest_gap",
    "lost_writes",
]
