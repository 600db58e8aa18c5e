"""Explains each edge of a dependency cycle in words."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from ostraka.checking.transactions._cycles import Cycle, Edge
from ostraka.checking.transactions._dependencies import UNREAD, Dependency, dependencies
from ostraka.checking.transactions._graph import NAMES, PROCESS, REALTIME, RW, WR
from ostraka.checking.transactions._transaction import Key
from ostraka.checking.transactions._versions import Versions


class Reasons:
    """Explains in words why each transaction in a dependency cycle must precede the next one.

    The dependencies are recomputed, because storing them for every edge would take more memory than the graph itself.
    """

    def __init__(self, versions: Versions, cycles: Iterable[Cycle]) -> None:
        self._versions = versions
        sources = {edge.source for cycle in cycles for edge in cycle.edges}
        self._dependencies: defaultdict[int, list[Dependency]] = defaultdict(list)
        if not sources:  # A correct history needs no second pass over its dependencies.
            return
        for dependency in dependencies(versions):
            if dependency.source in sources:
                self._dependencies[dependency.source].append(dependency)

    def of(self, cycle: Cycle) -> Iterator[str]:
        """Yield one line of explanation for each edge of `cycle`, naming its transactions T1, T2 and so on."""
        names = {edge.source: f"T{number}" for number, edge in enumerate(cycle.edges, start=1)}
        for edge in cycle.edges:
            source = names[edge.source]
            target = names[edge.target]
            yield f"{source} {NAMES[edge.kind]} {target}: {self._why(edge, source, target)}"

    def _why(self, edge: Edge, source: str, target: str) -> str:
        first = self._versions.transactions[edge.source]
        second = self._versions.transactions[edge.target]
        if edge.kind == REALTIME:
            return (
                f"transaction {source} returned at time {first.returned}, before transaction {target} "
                f"started at time {second.call}"
            )
        if edge.kind == PROCESS:
            return (
                f"client process {first.process} began transaction {target} after its transaction {source} had returned"
            )

        candidates = self._dependencies[edge.source]
        dependency = next(candidate for candidate in candidates if self._is_cause_of(candidate, edge))
        version = self._describe_version(dependency.key, dependency.position)
        if edge.kind == WR:
            return f"transaction {target} read {version} of key {dependency.key!r}, which transaction {source} wrote"
        verb = "read" if edge.kind == RW else "wrote"
        if dependency.target == UNREAD:
            return (
                f"transaction {source} {verb} {version} of key {dependency.key!r}; transaction {target} wrote a later "
                "version, which was never read"
            )
        return (
            f"transaction {source} {verb} {version} of key {dependency.key!r}; transaction "
            f"{target} wrote the next version"
        )

    def _is_cause_of(self, dependency: Dependency, edge: Edge) -> bool:
        """Return whether a dependency of the edge's source is the cause of that edge."""
        if dependency.kind != edge.kind:
            return False
        if dependency.target == UNREAD:
            return edge.target in self._versions.unread[dependency.key]
        return dependency.target == edge.target

    def _describe_version(self, key: Key, position: int) -> str:
        return repr(self._versions.orders[key][position - 1].value) if position else "the initial state"
