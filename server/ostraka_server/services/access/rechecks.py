"""Checks the waiting requests again whenever their callers may have lost a permission."""

from bisect import bisect_right
from collections.abc import Callable
from math import inf
from typing import Final

from ostraka._util.clock import Clock, Timer, WallClock
from ostraka_server.services.access.policy import Policy

EXPIRY_CHECK_S: Final = 1.0
"""The longest time between two looks at the wall clock, which can jump, while a request waits and tokens expire."""


class Rechecks:
    """Runs the check of each waiting request after a change of the policy or of staleness, and when a token expires."""

    def __init__(self, clock: Clock, wall: WallClock) -> None:
        self._clock = clock
        self._wall = wall
        self._waiting: dict[object, Callable[[], None]] = {}
        self._expiries_ms: list[int] = []
        """The expiry times of all tokens, in order. Past ones are kept, because the clock may be set back."""
        self._passed_expiries = 0
        """How many of them had passed when the timer was set."""
        self._timer: Timer | None = None

    def add(self, key: object, check: Callable[[], None]) -> None:
        """Register the check of a request that begins to wait."""
        self._waiting[key] = check
        if self._timer is None:
            self._schedule()

    def discard(self, key: object) -> None:
        """Remove the check that is registered under `key`, if there is one."""
        self._waiting.pop(key, None)

    def on_change(self, policy: Policy) -> None:
        """Run all checks now, and again whenever a token of this policy expires."""
        expiries = {token.expires_unix_ms for user in policy.users.values() for token in user.tokens}
        self._expiries_ms = sorted(expiries - {0})  # A token that never expires has the time 0.
        self._check_waiting()

    def _check_waiting(self) -> None:
        self._schedule()
        for key, check in list(self._waiting.items()):
            if key in self._waiting:  # An earlier check may have ended this request.
                check()

    def _schedule(self) -> None:
        """Set the timer that detects the next expiry of a token, if any request is waiting."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._waiting and self._expiries_ms:
            now_ms = self._wall.unix_ms()
            self._passed_expiries = bisect_right(self._expiries_ms, now_ms)
            has_next = self._passed_expiries < len(self._expiries_ms)
            next_ms = self._expiries_ms[self._passed_expiries] if has_next else inf
            wait_s = min((next_ms - now_ms) / 1000, EXPIRY_CHECK_S)
            self._timer = self._clock.call_at(self._clock.now() + wait_s, self._on_timer)

    def _on_timer(self) -> None:
        """Run the checks if the wall clock has crossed the expiry of a token, in either direction."""
        if bisect_right(self._expiries_ms, self._wall.unix_ms()) != self._passed_expiries:
            self._check_waiting()
        else:
            self._schedule()
