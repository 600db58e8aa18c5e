"""A substitute for the child process of `lock` and `elect`."""

from ostraka_cli.common.process import child


class ExitsWith7(child.Child):
    """A command that has already exited."""

    def __init__(self, *_: object) -> None:
        super().__init__()
        self.code = 7
        for event in (self.started, self.exited, self.ended):
            event.set()

    def set_deadline(self, deadline: float) -> None:
        pass

    def close(self) -> None:
        pass
