"""F11: where the processes of a machine die, to the step.

Moments have the names of the work that they are before, within or after: `within Driver._sync: write`. So new work is
new moments, without a list to keep. Each that was met is as likely as any other, however often it comes, and so is one
that never came before: or nobody would die amid a snapshot.
"""

from __future__ import annotations

from random import Random

SOMETHING_NEW = ""
"""In place of a moment's name."""
ANYTHING = "*"
"""Matches every crash point."""
NEW = 0.25
"""The share of those who die at a moment that the machine has not met before."""
AGAIN = 0.5
"""The share of those whose next process is doomed, too: so a recovery is cut short."""


class Doom:
    """One machine's."""

    def __init__(self) -> None:
        self.loses_power = False
        """Whether what is not synced is lost with the process."""
        self.met: dict[str, None] = {}
        """All moments that there were."""
        self.reached = 0
        """How often any crash point was reached."""
        self._at: str | None = None
        self._passes = 0
        self._again: Random | None = None

    def choose(self, random: Random, *, loses_power: bool) -> None:
        """A process is to die, now or later."""
        self.loses_power = loses_power
        self._choose(random)
        self._again = random if random.random() < AGAIN else None

    def set(self, moment: str, random: Random, *, loses_power: bool, passes: int = 1) -> None:
        """Crash a process when it reaches this crash point for the Nth time, and the next process soon after."""
        self.loses_power, self._at, self._passes, self._again = loses_power, moment, passes, random

    def spare(self) -> None:
        """Nobody is to die."""
        self._at = self._again = None

    def meets(self, moment: str) -> bool:
        """The moment has come; whether the process dies."""
        is_new = moment not in self.met
        self.met[moment] = None
        self.reached += 1
        if self._at not in (moment, ANYTHING) and not (is_new and self._at == SOMETHING_NEW):
            return False
        self._passes -= 1
        if self._passes > 0:
            return False
        self._at = None
        if self._again is not None:
            self._choose(self._again)
            self._again = None
        return True

    def _choose(self, random: Random) -> None:
        is_new = not self.met or random.random() < NEW
        self._at = SOMETHING_NEW if is_new else random.choice(list(self.met))
        self._passes = 1 if is_new else random.choice((1, 1, 2, 4))
