"""The highest logical time that a client has seen, which keeps its writes in order in every snapshot."""


class SeenTime:
    """The highest `ResponseHeader.time` of one client's responses. All its event loops and threads share it.

    Its users compare and assign `highest` without a call in between, so that no other thread can run there.
    """

    __slots__ = ("_cluster", "highest")

    def __init__(self) -> None:
        self.highest = 0
        self._cluster = 0

    def move_to(self, cluster: int) -> None:
        """Forget the time, because `cluster` has replaced the client's. A further call for it has no effect."""
        if cluster != self._cluster:
            self._cluster = cluster
            self.highest = 0
