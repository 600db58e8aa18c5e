"""Collects all figures of a scenario before checking any, so that a failure reports all of them."""


class Findings:
    """The figures of a scenario, and the requirements that they violate."""

    def __init__(self) -> None:
        self.figures: dict[str, object] = {}
        self._problems: list[str] = []

    def require(self, holds: bool, otherwise: str) -> None:
        """Record the problem `otherwise` unless the condition holds."""
        if not holds:
            self._problems.append(otherwise)

    def checked_figures(self) -> dict[str, object]:
        """Return the figures. Raises AssertionError if any problem was recorded."""
        assert not self._problems, f"{self._problems}: {self.figures}"
        return self.figures
