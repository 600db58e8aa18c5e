"""The highest logical time that a client has seen, which keeps its writes in order in every snapshot."""


class SeenTime:
    """The highest `ResponseHeader.time` of one client's responses. All its event loops and threads share it.

    Its users compare and assign `highest` without a call in between, so that no other thread can run there.
    """

    __slots__ = ("highest",)

    def __init__(self) -> None:
        self.highest = 0
