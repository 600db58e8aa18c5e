"""Derives the start and the end of each instance of a problem, without I/O.

The subject of an instance is `problem/OWNER/KIND/DIGEST`, and its value is the summary that describes its end.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from ostraka_server.services.events.changes import Change, TimeOf, duration_of
from ostraka_server.services.events.kinds import ERROR, WARNING, Kind
from ostraka_server.services.quotas.gate import Exceeded
from ostraka_server.services.status import problems
from ostraka_server.services.status.problems import Finding
from ostraka_server.wire.events_pb2 import SubjectState

CLUSTER: Final = "cluster"
"""The owner of the problems that every node reports alike. Any other owner is the tag of a node."""

QUOTAS_TRACKED_MAX: Final = 32
"""The number of exceeded quotas that have a state of their own. All others share one."""


class Problems:
    """Compares the current problems of one owner with the states that the log has."""

    def __init__(self, owner: str, found: Iterable[Finding], known: Mapping[str, SubjectState], node: str = "") -> None:
        """Create the comparison. `node` is the name that the events mention, if the owner is a node."""
        self._found = {_subject(owner, finding.kind, finding.instance): finding for finding in found}
        self._known = {name: state for name, state in known.items() if name.startswith(f"problem/{owner}/")}
        self._node = node

    def states(self) -> dict[str, str]:
        """Return the current value of each subject, which is empty for a recorded problem that has ended."""
        current = {subject: finding.summary for subject, finding in self._found.items()}
        return dict.fromkeys(self._known, "") | current

    def changes(self, changed: Mapping[str, str], time_of: TimeOf) -> Iterator[Change]:
        """Describe the problems that have begun or ended."""
        for subject, value in changed.items():
            found = self._found.get(subject)
            state = self._known.get(subject)
            if found is not None:
                severity = WARNING if found.warning else ERROR
                yield Change(Kind.PROBLEM_STARTED.event(found.message, severity, nodes=[self._node]), {subject: value})
            elif state is not None:
                message = f"A problem has ended after {duration_of(state, time_of([subject]))}: {state.value}."
                yield Change(Kind.PROBLEM_ENDED.event(message, nodes=[self._node]), {subject: value})


def tracked_quotas(exceeded: Sequence[Exceeded], known: Mapping[str, SubjectState]) -> Iterator[Finding]:
    """Yield a problem for each of up to `QUOTAS_TRACKED_MAX` exceeded quotas, and one for all others.

    A quota that the log has keeps its place until its end is recorded. If it were displaced, it would seem to end.
    """
    kind = problems.Kind.QUOTA_EXCEEDED
    recorded = {subject for subject in known if subject.startswith(f"problem/{CLUSTER}/{kind}/")}
    recorded.discard(_subject(CLUSTER, kind, problems.OTHER_QUOTAS))

    tracked: list[Exceeded] = []
    untracked: list[Exceeded] = []
    for quota in exceeded:
        if _subject(CLUSTER, kind, quota.prefix) in recorded:
            tracked.append(quota)
        else:
            untracked.append(quota)
    free_places = max(0, QUOTAS_TRACKED_MAX - len(recorded))
    return problems.of_exceeded(tracked + untracked, named=len(tracked) + free_places)


def _subject(owner: str, kind: str, instance: bytes | str) -> str:
    return f"problem/{owner}/{kind}/{blake2b(ascii(instance).encode(), digest_size=8).hexdigest()}"
