"""Bugs in access control."""

from typing import Any
from unittest.mock import patch

from ostraka_server.services.access.freshness import Freshness
from ostraka_server.services.access.guard import ClientCaller
from ostraka_server.services.access.policy import Policy
from ostraka_server.services.access.principal import Principal
from ostraka_server.services.access.source import PolicySource
from tests.simulation.mutants.mutant import Patches


def confirmed_before_durable() -> Patches:
    """A node confirms the version that it enforces without saving it or syncing its store."""

    async def confirm(self: PolicySource) -> None:
        if self._confirmed < self.policy.version:
            self._confirmed = self.policy.version
            self._note_progress()
            self._send_report()

    yield patch.object(PolicySource, "_confirm", confirm)


def silent_nodes_confirm() -> Patches:
    """A node that is not connected counts as having confirmed every version."""
    original = PolicySource._has_confirmed

    def has_confirmed(self: PolicySource, node: Any, version: int) -> bool:
        return original(self, node, version) or not self._is_connected(node)

    yield patch.object(PolicySource, "_has_confirmed", has_confirmed)


def long_poll_not_rechecked() -> Patches:
    """An admitted long poll gets its response even if its caller has since lost the permission."""
    yield patch.object(ClientCaller, "recheck", lambda self, spec=None, request=None: None)


def stream_keeps_identity() -> Patches:
    """The caller of a stream is identified only once."""
    original = Principal.identify
    yield patch.object(Principal, "identify", lambda self: self.identity or original(self))


def expiry_ignored_on_streams() -> Patches:
    """A caller is identified again when the policy changes, but not when its token expires."""
    original = Principal.identify

    def identify(self: Principal) -> Any:
        self._expires_ms = 0
        return original(self)

    yield patch.object(Principal, "identify", identify)


def rights_outlive_their_role() -> Patches:
    """The rights that were computed from a role are reused after the role has changed."""
    original = Policy.successor

    def successor(self: Policy, *changes: Any) -> Policy:
        new = original(self, *changes)
        new._rights.update(self._rights)
        return new

    yield patch.object(Policy, "successor", successor)


def unknown_policy_is_off() -> Patches:
    """A node is never too stale, so it serves clients before it has read the policy."""
    yield patch.object(Freshness, "judge", lambda self, now: ("", float("inf")))
