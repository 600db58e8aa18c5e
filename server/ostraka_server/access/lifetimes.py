"""Finds the tokens that have outlived their TTL although their time of expiry is still ahead. It does no I/O.

That happens if the clock was ahead when a token was created. The monotonic clock measures a lower bound of each token's
age, so the result is right whichever wall clock is wrong.
"""

from __future__ import annotations

from typing import Final

from ostraka_server.access.policy import Policy

TOLERANCE_MS: Final = 60_000
"""A token that is this close to its time of expiry is left to expire."""


class Lifetimes:
    """Measures for how long this process has known each token that expires."""

    def __init__(self) -> None:
        self._policy = Policy()
        self._ends: dict[tuple[bytes, int], float] = {}
        """For the hash and the time of expiry of each token, the monotonic time by which its TTL has passed."""

    def observe(self, policy: Policy, now: float) -> None:
        """Start to measure the tokens that are new in this version of the policy."""
        if policy is not self._policy:
            ttls_ms = {
                (token.hash, token.expires_unix_ms): token.expires_unix_ms - token.created_unix_ms
                for user in policy.users.values()
                for token in user.tokens
                if token.expires_unix_ms
            }
            self._ends = {token: self._ends.get(token, now + ttl_ms / 1000) for token, ttl_ms in ttls_ms.items()}
            self._policy = policy

    def overdue(self, now: float, unix_ms: int) -> list[bytes]:
        """Return the hashes of the tokens whose TTL has passed, but which the wall clock does not let expire."""
        return [
            token_hash
            for (token_hash, expires_ms), end in self._ends.items()
            if end <= now and expires_ms > unix_ms + TOLERANCE_MS
        ]
