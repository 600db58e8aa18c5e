"""A console whose output a test can read."""

import io


class TerminalBytes(io.BytesIO):
    def isatty(self) -> bool:
        return True


class Screen(io.TextIOWrapper):
    """Standard output that is a terminal, or a file in some encoding."""

    def __init__(self, encoding: str = "utf-8", terminal: bool = True) -> None:
        super().__init__(TerminalBytes() if terminal else io.BytesIO(), encoding=encoding)

    def shown(self) -> str:
        self.flush()
        return self.buffer.getvalue().decode(self.encoding)  # type: ignore[attr-defined]
