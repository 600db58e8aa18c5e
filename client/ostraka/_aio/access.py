"""Manages users, roles and tokens from asyncio. `client.access` returns the object that has these methods.

await client.access.grant("shop", ["read", "write", "lock"], prefix="orders/")
await client.access.add_user("checkout", roles="shop")
created = await client.access.create_token("checkout", ttl=timedelta(days=90))
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal

from ostraka._core.calls.tracing import traced, untraced
from ostraka._core.state.base import HasCore, core_of
from ostraka._protocol import tokens
from ostraka._protocol.codec import Bytes, Duration, as_bytes, seconds_of
from ostraka._protocol.key_ranges import END_OF_KEYS, next_key, prefix_end
from ostraka._transport import Method
from ostraka._util.call_forms import rejects_revoking_prefix
from ostraka._util.public import public
from ostraka.errors import ChangeNotEnforced, ChangeRejected, _AccessChangeRejected
from ostraka.v1 import access_pb2 as pb
from ostraka.v1.exchange_pb2 import Command

__all__ = ["Access", "CreatedToken"]

type Names = str | Iterable[str]
type Mode = Literal["off", "audit", "on"]

MODES: Final = {"off": pb.ACCESS_OFF, "audit": pb.ACCESS_AUDIT, "on": pb.ACCESS_ON}
PERMISSIONS: Final = {
    "read": pb.READ,
    "write": pb.WRITE,
    "lock": pb.LOCK,
    "produce": pb.PRODUCE,
    "monitor": pb.MONITOR,
    "backup": pb.BACKUP,
    "admin": pb.ADMIN,
}
ON_CLUSTER: Final = frozenset((pb.MONITOR, pb.BACKUP, pb.ADMIN))
"""The permissions that have no key range."""
TTL_MAX_S: Final = 100 * 366 * 86_400

_WHO_AM_I: Final = Method("/ostraka.v1.Access/WhoAmI", pb.WhoAmIResponse)
_GET_POLICY: Final = Method("/ostraka.v1.Access/GetPolicy", pb.GetPolicyResponse)
_CHANGE_POLICY: Final = Method("/ostraka.v1.Access/ChangePolicy", pb.ChangePolicyResponse)
_EXPLAIN: Final = Method("/ostraka.v1.Access/Explain", pb.ExplainResponse)


@public("ostraka")
@dataclass(frozen=True, slots=True)
class CreatedToken:
    """A new token. The cluster stores only its hash, so it cannot be shown again."""

    token: str = field(repr=False)
    """The secret to pass as `token=`, or to write to a token file."""
    id: str
    """The token's id, which is not secret. Pass it to `revoke_token`."""
    change: pb.ChangePolicyResponse = field(repr=False)
    """The result of adding the token."""


@public("ostraka.aio")
class Access:
    """The users, roles, tokens and access mode of a cluster.

    All methods except `whoami` and `explain` need the permission `admin` if the mode is "on". Every change is
    idempotent, and has the result and the exceptions of `change`. Each `timeout` is a time limit in seconds, and
    defaults to the client's.

    Example:
        await client.access.grant("shop", ["read", "write", "lock"], prefix="orders/")
        await client.access.add_user("checkout", roles="shop")
        created = await client.access.create_token("checkout", ttl=timedelta(days=90))
    """

    def __init__(self, client: HasCore) -> None:
        """Create the view of a client. Applications use `client.access` instead."""
        self._client = client
        meter = core_of(client).meter
        if meter.recorders:
            meter.instrument(self)

    @traced("whoami")
    async def whoami(self, *, timeout: Duration | None = None) -> pb.WhoAmIResponse:
        """Return the mode, and the user and the grants that this client's credentials identify."""
        return await core_of(self._client).call(_WHO_AM_I, pb.WhoAmIRequest(), timeout)

    @traced("get_policy")
    async def policy(self, *, timeout: Duration | None = None) -> pb.GetPolicyResponse:
        """Return the mode and all users and roles, as the responding node enforces them."""
        return await core_of(self._client).call(_GET_POLICY, pb.GetPolicyRequest(), timeout)

    @traced("explain")
    async def explain(
        self, request: Command | str, *, user: str | None = None, timeout: Duration | None = None
    ) -> pb.ExplainResponse:
        """Return whether the mode "on" allows a request, and which permissions it needs. Nothing is executed.

        Args:
            request: An `ostraka.v1.Command`, or the path of an RPC such as "/ostraka.v1.Cluster/Split".
            user: The user who would make the request. The default is the caller. Another user needs `admin`.
            timeout: The time limit in seconds.
        """
        query = pb.ExplainRequest(method=request) if isinstance(request, str) else pb.ExplainRequest(command=request)
        query.user = user or ""
        return await core_of(self._client).call(_EXPLAIN, query, timeout)

    @traced("change_policy")
    async def change(
        self, *changes: pb.PolicyChange, if_version: int | None = None, timeout: Duration | None = None
    ) -> pb.ChangePolicyResponse:
        """Apply several changes atomically, and wait until the connected nodes enforce them.

        Args:
            changes: The changes, which are applied in order.
            if_version: Apply them only if this is the current access version, as `policy` returns it.
            timeout: The time limit in seconds.

        Returns:
            The new access version, whether anything has `changed`, and the `unconfirmed_nodes`. If a response was
            lost, this describes the retry, so `changed` may be false although the first attempt made the changes.

        Raises:
            ChangeRejected, InvalidRequest: Nothing was changed. The message gives the cause.
            ChangeNotEnforced: The changes are committed, but too few nodes have confirmed them.
            OutcomeUnknown: The changes may have been applied. Repeat the call.
        """
        request = pb.ChangePolicyRequest(changes=changes, if_version=if_version)
        try:
            response = await core_of(self._client).record(_CHANGE_POLICY, request, timeout)
        except ChangeRejected as error:
            raise _AccessChangeRejected(error.why, detail=error.detail) from None
        if not response.enforced:
            raise ChangeNotEnforced(
                f"access version {response.version} is committed, but these nodes have not confirmed it: "
                + ", ".join(response.unconfirmed_nodes)
            )
        return response

    @traced("set_access_mode")
    async def set_mode(self, mode: Mode, *, timeout: Duration | None = None) -> pb.ChangePolicyResponse:
        """Set the mode: "off" checks no permissions, "audit" also logs what would be denied, and "on" denies it.

        To set "on", this client must have the credentials of an admin.
        """
        if mode not in MODES:
            raise ValueError(f'mode must be "off", "audit" or "on"; got {mode!r}')
        return await self._apply(pb.PolicyChange(set_mode=MODES[mode]), timeout)

    @traced("add_user")
    async def add_user(
        self,
        name: str,
        *,
        roles: Names = (),
        certificates: Names = (),
        operations_per_s: int | None = None,
        bytes_per_s: int | None = None,
        streams: int | None = None,
        watches: int | None = None,
        timeout: Duration | None = None,
    ) -> pb.ChangePolicyResponse:
        """Create a user. Raises ChangeRejected if it exists, unless it has exactly these settings.

        Args:
            name: The name of the user.
            roles: The names of existing roles.
            certificates: The DNS names or common names of the client certificates that identify the user.
            operations_per_s, bytes_per_s, streams, watches: The user's limits on each node. 0 means unlimited.
            timeout: The time limit in seconds.
        """
        limits = {
            "operations_per_s": operations_per_s,
            "bytes_per_s": bytes_per_s,
            "streams": streams,
            "watches": watches,
        }
        return await self._apply(new_user(name, roles, certificates, **limits), timeout)

    @traced("edit_user")
    async def edit_user(
        self,
        name: str,
        *,
        add_roles: Names = (),
        remove_roles: Names = (),
        add_certificates: Names = (),
        remove_certificates: Names = (),
        operations_per_s: int | None = None,
        bytes_per_s: int | None = None,
        streams: int | None = None,
        watches: int | None = None,
        timeout: Duration | None = None,
    ) -> pb.ChangePolicyResponse:
        """Change an existing user. The arguments are those of `add_user`, and a limit of None stays as it is."""
        edit = _edit_with_limits(
            operations_per_s=operations_per_s, bytes_per_s=bytes_per_s, streams=streams, watches=watches
        )
        edit.name = _checked_name(name)
        edit.must_exist = True
        edit.add_roles.extend(_checked_names(add_roles))
        edit.remove_roles.extend(_checked_names(remove_roles))
        edit.add_certificates.extend(_checked_names(add_certificates))
        edit.remove_certificates.extend(_checked_names(remove_certificates))
        return await self._apply(pb.PolicyChange(edit_user=edit), timeout)

    @traced("remove_user")
    async def remove_user(self, name: str, *, timeout: Duration | None = None) -> pb.ChangePolicyResponse:
        """Remove a user and its tokens."""
        return await self._apply(pb.PolicyChange(remove_user=_checked_name(name)), timeout)

    @traced("grant")
    async def grant(
        self,
        role: str,
        permissions: Names,
        key: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> pb.ChangePolicyResponse:
        """Add permissions to a role, which is created if it does not exist.

        Args:
            role: The name of the role.
            permissions: One or several of "read", "write", "lock" and "produce", which need keys, or of "monitor",
                "backup" and "admin". "produce" only adds jobs to the queues whose names are in the range.
            key: A single key or lock name, or the start of a range if `end` is given.
            end: The exclusive end of the range. An empty `end` means unbounded.
            prefix: All keys and lock names that start with this. An empty prefix means all of them.
            timeout: The time limit in seconds.
        """
        return await self._apply(pb.PolicyChange(grant=role_with(role, permissions, key, end, prefix)), timeout)

    @rejects_revoking_prefix
    @traced("revoke")
    async def revoke(
        self,
        role: str,
        permissions: Names,
        key: Bytes | None = None,
        end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: Duration | None = None,
    ) -> pb.ChangePolicyResponse:
        """Remove permissions from a role. The arguments are those of `grant`, and a larger grant keeps its rest.

        Raises:
            ValueError: A positional `key` ends in "/". Pass it as `prefix=` or as `key=`.
        """
        return await self._apply(pb.PolicyChange(revoke=role_with(role, permissions, key, end, prefix)), timeout)

    @traced("remove_role")
    async def remove_role(self, name: str, *, timeout: Duration | None = None) -> pb.ChangePolicyResponse:
        """Remove a role, also from the users who have it."""
        return await self._apply(pb.PolicyChange(remove_role=_checked_name(name)), timeout)

    @traced("create_token")
    async def create_token(
        self, user: str, *, ttl: Duration | None = None, label: str = "", timeout: Duration | None = None
    ) -> CreatedToken:
        """Generate a token for a user. Only its hash is sent to the cluster.

        If the call raises an exception, nobody knows the token, so it is safe to create another one.

        Args:
            user: The name of an existing user.
            ttl: The token expires after this many seconds. By default, it never expires.
            label: A note for operators, such as the host that uses the token.
            timeout: The time limit in seconds.
        """
        token = tokens.generate()  # The client generates it, which makes the request idempotent.
        added = pb.PolicyChange.AddToken(user=_checked_name(user), hash=tokens.hash_of(token), label=label)
        seconds = seconds_of(ttl)
        if seconds is not None:
            if not 0 < seconds <= TTL_MAX_S:
                raise ValueError(f"ttl must be positive and at most 100 years; got {seconds:g} seconds")
            added.ttl_ms = math.ceil(seconds * 1000)

        change = await self._apply(pb.PolicyChange(add_token=added), timeout)
        return CreatedToken(token, tokens.id_of(token), change)

    @traced("revoke_token")
    async def revoke_token(self, token_id: str, *, timeout: Duration | None = None) -> pb.ChangePolicyResponse:
        """Revoke the token with this id, which has 16 hexadecimal digits."""
        return await self._apply(pb.PolicyChange(remove_token=tokens.parse_id(token_id)), timeout)

    async def _apply(self, change: pb.PolicyChange, timeout: Duration | None) -> pb.ChangePolicyResponse:
        return await untraced(Access.change)(self, change, timeout=timeout)


def _checked_name(name: str) -> str:
    if not isinstance(name, str):
        raise TypeError(f"a name must be a str, not {type(name).__name__}")
    if not name:
        raise ValueError("a name must not be empty")
    return name


def _checked_names(names: Names) -> list[str]:
    if isinstance(names, str):
        return [_checked_name(names)]
    return [_checked_name(name) for name in names]


def _edit_with_limits(**limits: int | None) -> pb.PolicyChange.EditUser:
    """Return an edit of a user that sets those limits that are not None. Raises TypeError or ValueError."""
    edit = pb.PolicyChange.EditUser()
    for name, limit in limits.items():
        if limit is None:
            continue
        if type(limit) is not int:
            raise TypeError(f"{name} must be an int, not {type(limit).__name__}")
        bits = 64 if name.endswith("_per_s") else 32  # The width of the protobuf field.
        if not 0 <= limit < 1 << bits:
            raise ValueError(f"{name} must be between 0 (unlimited) and 2**{bits} - 1; got {limit}")
        setattr(edit, name, limit)
    return edit


def new_user(name: str, roles: Names, certificates: Names, **limits: int | None) -> pb.PolicyChange:
    """Return the change of `Access.add_user`. Raises ValueError."""
    edit = _edit_with_limits(**limits)
    edit.name = _checked_name(name)
    edit.must_be_new = True
    edit.add_roles.extend(_checked_names(roles))
    edit.add_certificates.extend(_checked_names(certificates))
    return pb.PolicyChange(edit_user=edit)


def role_with(name: str, permissions: Names, key: Bytes | None, end: Bytes | None, prefix: Bytes | None) -> pb.Role:
    """Return a role that has these permissions on these keys. Raises ValueError."""
    role = pb.Role(name=_checked_name(name))
    span = _grant_range(key, end, prefix)
    words = [word.strip() for text in _checked_names(permissions) for word in text.split(",")]
    for word in words:
        permission = PERMISSIONS.get(word)
        if permission is None:
            raise ValueError(f"unknown permission {word!r}: the permissions are {', '.join(PERMISSIONS)}")
        if permission in ON_CLUSTER and span is not None:
            raise ValueError(f"{word} applies to the whole cluster, so it cannot be combined with keys")
        if permission not in ON_CLUSTER and span is None:
            raise ValueError(f"{word} needs a key, a range or a prefix; the empty prefix stands for all keys")
        start, stop = (b"", b"") if span is None else span
        role.grants.add(permission=permission, start=start, end=stop)

    if not role.grants:
        raise ValueError("no permissions given: pass at least one")
    return role


def _grant_range(key: Bytes | None, end: Bytes | None, prefix: Bytes | None) -> tuple[bytes, bytes] | None:
    """Return the start and the end of a grant, or None if no keys are given. An empty end means unbounded."""
    if prefix is not None:
        if key is not None or end is not None:
            raise ValueError("pass either a prefix, or a key and an end, not both")
        start = as_bytes(prefix)
        stop = prefix_end(start)
        return start, (b"" if stop == END_OF_KEYS else stop)

    if end is None:
        if key is None:
            return None
        start = as_bytes(key)
        return start, next_key(start)

    start = b"" if key is None else as_bytes(key)
    stop = as_bytes(end)
    if stop and stop <= start:
        raise ValueError(f"the range is empty, because its end {stop!r} does not follow its start {start!r}")
    return start, stop
