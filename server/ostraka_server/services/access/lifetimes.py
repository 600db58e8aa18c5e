"""Finds the tokens that have outlived their TTL although their time of expiry is still ahead. It does no I/O.

That happens if the clock was ahead when a token was created. The monotonic clock measures a lower bound of each token's
age, so the result is right whichever wall clock is wrong.
"""

from typing import Final, NamedTuple

from ostraka_server.services.access.policy import Policy

TOLERANCE_MS: Final = 60_000
"""A token that is this close to its time of expiry is left to expire."""


class _ExpiringToken(NamedTuple):
    hash: bytes
    expires_unix_ms: int


class Lifetimes:
    """Measures for how long this process has known each token that expires."""

    def __init__(self) -> None:
        self._policy = Policy()
        self._ends: dict[_ExpiringToken, float] = {}
        """For each token, the monotonic time by which its TTL has passed."""

    def observe(self, policy: Policy, now: float) -> None:
        """Start to measure the tokens that are new in this version of the policy."""
        if policy is self._policy:
            return

        ends: dict[_ExpiringToken, float] = {}
        for user in policy.users.values():
            for token in user.tokens:
                if token.expires_unix_ms:
                    key = _ExpiringToken(token.hash, token.expires_unix_ms)
                    ttl_ms = token.expires_unix_ms - token.created_unix_ms
                    ends[key] = self._ends.get(key, now + ttl_ms / 1000)
        self._ends = ends
        self._policy = policy

    def overdue(self, now: float, unix_ms: int) -> list[bytes]:
        """Return the hashes of the tokens whose TTL has passed, but which the wall clock does not let expire."""
        return [
            token.hash
            for token, end in self._ends.items()
            if end <= now and token.expires_unix_ms > unix_ms + TOLERANCE_MS
        ]
