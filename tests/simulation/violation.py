"""The exception for a violated invariant."""


class Violation(Exception):
    """A violation of an invariant.

    `invariant` is its number in DESIGN.md, such as "P4", and `detail` describes the observation. `at` is the time of
    the violation if it was detected only later.
    """

    def __init__(self, invariant: str, detail: str, at: float | None = None) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail
        self.at = at
