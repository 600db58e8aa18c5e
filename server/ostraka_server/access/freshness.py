"""Decides whether a node's policy is too stale to serve clients, and which nodes have confirmed it. It does no I/O.

Nodes send each other the newest version that they know of, in every Hello and every report. Each node saves that
version in `access.json`, so it knows that access control is on even before it has read its store, or without one.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple
from zlib import crc32

from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, AccessMode
from ostraka_server.membership.directory import NodeId

BEHIND_S_MAX: Final = 5.0
"""How long a running node may continue to enforce a version after it has learned of a newer one."""

_AWAITED_MAX: Final = 64


class Stamp(NamedTuple):
    """A version of the policy, and its mode."""

    version: int = 0
    mode: AccessMode.ValueType = ACCESS_OFF

    def encode(self) -> str:
        """Return the content of `access.json`."""
        checksum = crc32(b"%d %d" % self)
        return json.dumps({"version": self.version, "mode": self.mode, "checksum": checksum}) + "\n"

    @classmethod
    def decode(cls, text: str) -> Stamp | None:
        """Parse the content of `access.json`, which is "" if there is no file. Return None if it is damaged."""
        if not text:
            return cls()
        try:
            content = json.loads(text)
            stamp = cls(int(content["version"]), AccessMode.ValueType(int(content["mode"])))
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            return None
        is_valid = 0 <= stamp.version < 1 << 63 and stamp.mode in AccessMode.values()
        return stamp if is_valid and stamp.encode() == text else None


class _Heard(NamedTuple):
    at: float
    confirmed: int


class Freshness:
    """Tracks the known versions of the policy, and the contact with the other nodes."""

    def __init__(self, saved: Stamp | None, silence_s_max: float) -> None:
        """Start from the version that the node has saved. None means that the file is damaged."""
        self.newest = saved or Stamp()
        """The newest version that is known to have been committed."""
        self.enforced = Stamp()
        self.is_unsure = saved is None
        """Whether the mode is unknown. That ends when the node has a replica and has heard from a majority."""
        self._silence_s_max = silence_s_max
        self._heard: dict[NodeId, _Heard] = {}
        self._awaited: deque[tuple[int, float]] = (
            deque()
        )  # The versions above `enforced`, and since when each is known.
        self._was_current = False

    def enforce(self, stamp: Stamp) -> None:
        """Record the version that the node enforces from now on."""
        self.enforced, self.newest = stamp, max(stamp, self.newest)
        while self._awaited and self._awaited[0][0] <= stamp.version:
            self._awaited.popleft()

    def hear(self, node: NodeId, newest: Stamp, confirmed: int, now: float) -> None:
        """Record a message from another node."""
        self._heard[node] = _Heard(now, confirmed)
        if newest.version > self.newest.version:
            self.newest = newest
            since = self._awaited.pop()[1] if len(self._awaited) == _AWAITED_MAX else now
            self._awaited.append((newest.version, since))

    def has_confirmed(self, node: NodeId, version: int) -> bool:
        """Return whether another node has confirmed a version or a later one."""
        return self._heard.get(node, _Heard(-inf, 0)).confirmed >= version

    def heard_at(self, node: NodeId) -> float:
        """Return the time of another node's last message."""
        return self._heard.get(node, _Heard(-inf, 0)).at

    def judge(self, others: Sequence[NodeId] | None, now: float) -> tuple[str, float]:
        """Return why the node must reject clients, or "", and the time at which that may change without any news.

        `others` are the other admitted nodes, or None if this node has not opened its replicas yet.
        """
        own, newest = self.enforced, self.newest
        contact_until = -inf if others is None else self._majority_heard_at(others) + self._silence_s_max
        has_contact, until = now < contact_until, inf
        if own.version < newest.version and (own.mode, newest.mode) != (ACCESS_OFF, ACCESS_OFF):
            # A node that has just started, or that does not enforce anything yet, has no reason to trust its version.
            has_grace = self._was_current and (own.mode == ACCESS_ON or newest.mode != ACCESS_ON)
            until = self._awaited[0][1] + BEHIND_S_MAX if has_grace else -inf
            if now >= until:
                return "has not received the current access policy yet", inf
        if own.mode == ACCESS_ON or self.is_unsure:
            if not has_contact:
                return "cannot reach a majority of the nodes, so its access policy may be out of date", inf
            until = min(until, contact_until)
        if self.is_unsure:
            return "has a damaged access.json, and has not received the current access policy yet", inf
        self._was_current |= has_contact and own.version == newest.version
        return "", until

    def resolve_doubt(self, others: Sequence[NodeId]) -> None:
        """Record that the node has read its replica, which makes up for a damaged file together with a majority."""
        self.is_unsure &= self._majority_heard_at(others) == -inf

    def _majority_heard_at(self, others: Sequence[NodeId]) -> float:
        """Return the latest time since which a majority of the nodes, including this one, has been heard."""
        times = sorted([inf, *map(self.heard_at, others)], reverse=True)
        return times[len(times) // 2]
