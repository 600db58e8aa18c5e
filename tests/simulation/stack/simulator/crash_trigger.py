"""F11: chooses the exact crash point at which a host's process crashes.

Crash points are named after the work that they precede, interrupt or follow, as in `within Driver._sync: write`. New
work therefore adds crash points without a list to maintain. All known crash points are equally likely, however often
they are reached, and a crash point that was never reached can be chosen too. Otherwise processes would almost never
crash during rare work such as a snapshot.
"""

from random import Random

ANY_NEW = ""
"""Matches any crash point that has not been reached before."""
ANYTHING = "*"
"""Matches every crash point."""
NEW_SHARE = 0.25
"""The share of the crashes that happen at a crash point which the host has not reached before."""
REPEAT_SHARE = 0.5
"""The share of the crashes after which the next process crashes too, which interrupts its recovery."""


class CrashTrigger:
    """Decides where the processes of one host crash."""

    def __init__(self) -> None:
        self.loses_power = False
        """Whether the crash also loses unsynced data."""
        self.met: dict[str, None] = {}
        """All crash points that were reached."""
        self.reached = 0
        """How often any crash point was reached."""
        self._at: str | None = None
        """The crash point at which a crash is armed."""
        self._passes = 0
        """How often that point must still be reached, including the time of the crash."""
        self._again: Random | None = None
        """If the next process crashes too, the random source that chooses its crash point."""

    def choose(self, random: Random, *, loses_power: bool) -> None:
        """Arm a crash at a random crash point."""
        self.loses_power = loses_power
        self._choose(random)
        self._again = random if random.random() < REPEAT_SHARE else None

    def set(self, point: str, random: Random, *, loses_power: bool, passes: int = 1) -> None:
        """Crash a process when it reaches this crash point for the Nth time, and the next process soon after."""
        self.loses_power = loses_power
        self._at = point
        self._passes = passes
        self._again = random

    def spare(self) -> None:
        """Cancel any armed crash."""
        self._at = self._again = None

    def reaches(self, point: str) -> bool:
        """Record that a crash point was reached, and return whether the process crashes there."""
        is_new = point not in self.met
        self.met[point] = None
        self.reached += 1

        is_armed_here = self._at in (point, ANYTHING) or (is_new and self._at == ANY_NEW)
        if not is_armed_here:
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
        if not self.met or random.random() < NEW_SHARE:
            self._at = ANY_NEW
            self._passes = 1
        else:
            self._at = random.choice(list(self.met))
            self._passes = random.choice((1, 1, 2, 4))
