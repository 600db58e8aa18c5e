"""Checks the requests of a node's clients against its policy. It knows no network protocol.

A node whose policy is unknown or too *stale* rejects clients in every mode (`PolicySource.rejection`). A node is *in
doubt* if it may have missed a change to mode `on`, and then rejects only what that mode denies (`PolicySource.doubt`).

Otherwise the mode decides. Mode `off` only keeps out strangers (`strangers.py`), `audit` also records the requests that
would be denied, and `on` rejects those and applies the limits. A check returns the error for the client, or None if the
request may proceed.

Each RPC has one `ClientCaller`, which is used in this order:

    `open`                   checks the RPC against its *audience*, the class of users who may call it
    `admit...`               checks each request against its *needs*, the permissions that it requires, and charges it
    `recheck...`             repeats the check for a request that has waited, without charging it again
    `ended` and `count_...`  charge the responses
    `close`                  stops counting the RPC as an open stream

Admission has five steps, and the first error ends it:

    1. Doubt         A node in doubt rejects a caller who lacks an identity or one of the needs.
    2. Staleness     A stale node rejects everyone except the holder of its admin token (`_passes_staleness`).
    3. Credentials   The caller must have an identity (`authentication.py`).
    4. Limits        The user must have some allowance left (`rate_limits.py`).
    5. Permissions   The user's rights must cover all needs.

A recheck omits step 4, reports staleness before doubt, and takes steps 3 and 5 only in mode `on`. `admit_rpc` has
exceptions, so that a cluster can be formed and recovered.

`ClientCaller` only orders these steps. `principal.py` tracks who the client is, `metering.py` charges its limits, and
`authorization.py` checks its permissions.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message

from ostraka._util.clock import Clock, WallClock
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, READ, User
from ostraka.v1.exchange_pb2 import Actor, Reply
from ostraka_server.replica.calls.actors import set_actor
from ostraka_server.replica.calls.call import NODE, Call, Caller, acting_as, current_caller
from ostraka_server.replica.calls.conditions import is_overloaded
from ostraka_server.routing.activity.observer import Observer
from ostraka_server.routing.activity.records import Outcome
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import CHANGES, RESERVE
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.authentication import Authenticator, Identity
from ostraka_server.services.access.authorization import Authorizer
from ostraka_server.services.access.credentials import SCHEME, AdminToken, Credentials
from ostraka_server.services.access.metering import Meter
from ostraka_server.services.access.passwords import Passwords
from ostraka_server.services.access.permissions import ETCD_METHODS, METHODS, Audience, needs_of
from ostraka_server.services.access.principal import Principal
from ostraka_server.services.access.rate_limits import may_be_upkeep
from ostraka_server.services.access.rechecks import Rechecks
from ostraka_server.services.access.reservations import restrict
from ostraka_server.services.access.rights import Need, Rights
from ostraka_server.services.access.source import PolicySource
from ostraka_server.services.access.strangers import ANYONE, Admission, Strangers

__all__ = ["NODE", "Caller", "ClientCaller", "Credentials", "Guard", "acting_as", "client_caller"]

_CARRY_COMMANDS: Final = frozenset(path for path, audience in METHODS.items() if audience is Audience.PER_COMMAND)
_INFRASTRUCTURE: Final = "/grpc.", "/xds."
"""Health checks, reflection and load reports, which are no client's load."""

_NO_RIGHTS: Final = Rights(())
_NO_CREDENTIALS: Final = Credentials()


class Guard:
    """The access control of one node. It creates the callers, and holds the state that they share."""

    def __init__(
        self,
        source: PolicySource,
        audit: AuditLog,
        clock: Clock,
        wall: WallClock,
        admin_token_file: Path | None = None,
        audiences: Mapping[str, Audience] = METHODS,
        *,
        admission: Admission = ANYONE,
        etcd_root_is_admin: bool = False,
        observer: Observer | None = None,
    ) -> None:
        """Create the guard. It denies every RPC whose path is not in `audiences`."""
        self.admission = admission
        self.audiences = audiences
        self.etcd_root_is_admin = etcd_root_is_admin
        self.source = source
        self.audit = audit
        self.clock = clock
        self.wall = wall
        self.observer = observer or Observer(clock)
        """Counts the RPCs and the messages of streams that are not commands."""
        self.admin_token = AdminToken(admin_token_file)
        self.passwords = Passwords(lambda work: source.in_thread(work, "passwords"))
        self.authenticator = Authenticator(
            source.policy, self.admin_token, self.passwords, clock, wall, etcd_root_is_admin=etcd_root_is_admin
        )
        self.authorizer = Authorizer(source, audit, audiences)
        self.strangers = Strangers(admission, source, audit)
        self.rechecks = Rechecks(clock, wall)
        source.listeners.append(self._on_change)
        self._on_change()

    def caller(self, credentials: Credentials | Callable[[], Credentials]) -> ClientCaller:
        """Return the caller of one RPC. A function for the credentials is called only if they are needed."""
        return ClientCaller(self, credentials)

    def _on_change(self) -> None:
        self.authenticator.adopt(self.source.policy)
        self.rechecks.on_change(self.source.policy)


class ClientCaller(Caller):
    """The client of one RPC."""

    __slots__ = ("_guard", "_is_counted", "_method", "_principal", "_relies_on_token", "_source")

    def __init__(self, guard: Guard, credentials: Credentials | Callable[[], Credentials]) -> None:
        self._guard = guard
        self._source = guard.source
        self._principal = Principal(credentials, guard.source, guard.authenticator)
        self._method = ""
        self._relies_on_token = False
        """Whether the caller becomes a stranger during the RPC if its token is revoked or expires."""
        self._is_counted = False
        """Whether the observer counts the commands of this RPC, so that `close` need not count the RPC itself."""

    def _meter(self) -> Meter:
        """Return the RPC's meter, which is created on first use."""
        principal = self._principal
        if principal.meter is None:
            principal.meter = Meter(principal.identity, self._source, self._guard.audit, self._guard.clock)
        return principal.meter

    # Who the caller is, in every mode

    @property
    def user(self) -> User | None:
        """The caller's user, or None if its credentials identify none."""
        identity = self._principal.identify()
        return None if identity is None else identity.user

    @property
    def name(self) -> str:
        """The name of the caller's user, or "" if there is none."""
        identity = self._principal.identify()
        return "" if identity is None else identity.name

    @property
    def rights(self) -> Rights:
        identity = self._principal.identify()
        return _NO_RIGHTS if identity is None else identity.rights

    @property
    def is_checked(self) -> bool:
        """Whether permissions matter now. If not, nothing has to read the caller's credentials."""
        return self._source.policy.mode != ACCESS_OFF or self._source.doubt is not None

    @property
    def is_admin(self) -> bool:
        return self.rights.is_admin

    @property
    def may_see_users(self) -> bool:
        """Whether a report may name other users and their permissions. With access control, that needs an admin."""
        return not self.is_checked or self.is_admin

    @property
    def is_local_admin(self) -> bool:
        """Whether the caller has the token in this node's `access.admin_token_file`."""
        return self._principal.is_local_admin

    @property
    def is_etcd_root(self) -> bool:
        """Whether the caller uses etcd's API, and has etcd's role `root`."""
        return self._principal.is_etcd_root

    def is_etcd_user(self, name: str) -> bool:
        """Return whether the user with this name was created through etcd's API, so that etcd's root manages it."""
        user = self._source.policy.users.get(name)
        return user is not None and user.from_etcd

    @property
    def is_private(self) -> bool:
        """Whether the connection uses TLS or comes from a loopback address."""
        return self._principal.credentials().is_private

    @property
    def problem(self) -> Reply | None:
        """The error that says why the caller is not identified, or None if it is."""
        return self._principal.unauthenticated_error() if self._principal.identify() is None else None

    @property
    def is_anonymous(self) -> bool:
        """Whether the caller is not identified and has sent no token, not even an unusable one."""
        credentials = self._principal.credentials()
        return not (credentials.token_hash or credentials.flaw) and self._principal.identify() is None

    @property
    def token_hash(self) -> bytes:
        """The hash of the caller's token. It is empty if it has sent none that is usable."""
        return self._principal.credentials().token_hash

    @property
    def certificate_names(self) -> Sequence[str]:
        """The names in the caller's certificate. They count only if it has sent no `authorization` header."""
        return self._principal.credentials().certificate_names

    @property
    def peer(self) -> str:
        """The client's network address."""
        return self._principal.credentials().peer

    @property
    def actor(self) -> Actor | None:
        if not self._source.policy.mode:
            return None
        identity = self._principal.identify()
        return None if identity is None else identity.actor

    def origin(self, index: int) -> tuple[str, str]:
        if self._source.policy.mode:
            self._principal.identify()
        return self._principal.last_name, self._principal.credentials().peer

    def with_token(self, token: str) -> ClientCaller:
        """Return the caller that this client would be if it had sent `token` on the same connection."""
        own = self._principal.credentials()
        caller = ClientCaller(self._guard, Credentials([SCHEME + token], is_private=own.is_private, peer=own.peer))
        caller._principal.is_etcd_rpc = self._principal.is_etcd_rpc
        return caller

    # Strangers

    @property
    def needs_token(self) -> bool:
        """Whether this node rejects the caller's RPCs in every mode unless they have a token."""
        admission = self._guard.admission
        return admission.checks_rpcs and not admission.admits(self._principal.credentials())

    @property
    def is_stranger(self) -> bool:
        """Whether the caller identifies no user, and the node would not serve it for its connection alone."""
        return self._guard.strangers.includes(self._principal.credentials(), self._principal.authenticate)

    def rejection_if_stranger(self, operation: str) -> Reply | None:
        """Return the error for a stranger, unless the mode is `on`, whose own checks reject it."""
        if self._source.policy.mode == ACCESS_ON or not self.is_stranger:
            return None
        return self._guard.strangers.reject(operation, self._principal.credentials(), self._principal.authenticate())

    def _rejection_if_token_ended(self, operation: str) -> Reply | None:
        """Do as `rejection_if_stranger` during an RPC. A stream can outlast the token that has opened it."""
        return self.rejection_if_stranger(operation) if self._principal.identify() is None else None

    # RPCs

    def open(self, method: str, *, is_stream: bool = False) -> Reply | None:
        """Admit an RPC like `admit_rpc`, and count it if it is a stream. Call `close` when it has ended."""
        source = self._source
        self._principal.is_etcd_rpc = method in ETCD_METHODS
        self._method = method
        if self._guard.admission.checks_rpcs and self._guard.audiences.get(method) is not Audience.ANYONE:
            rejection = self.rejection_if_stranger(method)
            if rejection is not None:
                return rejection
            self._relies_on_token = self.needs_token
        if not source.policy.mode and source.rejection is None and source.doubt is None:
            if is_stream:  # The meter follows the identity, so it charges the stream if the mode changes later.
                self._meter().count_stream(is_open=True)
            return None

        rejection = self._guard.authorizer.admit_rpc(self._principal, method, self._meter)
        if rejection is not None or not is_stream or self._guard.audiences.get(method) is Audience.ANYONE:
            return rejection

        identity = self._principal.identify()
        if identity is not None:
            rejection = self._meter().enforce(identity.usage.stream_rejection())
            if rejection is not None:
                return rejection
        self._meter().count_stream(is_open=True)
        return None

    def close(self, messages: Iterable[object] = (), error: BaseException | None = None) -> None:
        """End the RPC. Unless its commands were counted, count the RPC with the request and response in `messages`."""
        if not (self._is_counted and self._method in _CARRY_COMMANDS):
            self._count_rpc(messages, has_failed=isinstance(error, Exception))

        # If the caller was never identified, its credentials may still be a function that refers to the connection. It
        # is replaced, because the RPC's timers may keep this object alive. Unfinished calls still need the address.
        principal = self._principal
        meter = principal.meter
        if principal.policy is None:
            may_have_calls = self._is_counted and (error is not None or (meter is not None and meter.is_stream))
            principal.given = Credentials(peer=self.peer) if may_have_calls else _NO_CREDENTIALS
        if meter is not None:
            meter.count_stream(is_open=False)

    def _count_rpc(self, messages: Iterable[object], *, has_failed: bool) -> None:
        if not self._method.startswith(_INFRASTRUCTURE):
            size_bytes = sum([message.ByteSize() for message in messages if isinstance(message, Message)])
            meter = self._principal.meter
            failure = Outcome.THROTTLED if meter is not None and meter.was_limited else Outcome.ERROR
            self._guard.observer.count(self, b"", size_bytes, failure if has_failed else Outcome.OK)

    def admit_rpc(self, method: str) -> Reply | None:
        """Return the error that rejects the RPC with this path, or None if the caller may start it.

        This also charges an RPC without commands to the rate limits, and writes the audit records.
        """
        return self._guard.authorizer.admit_rpc(self._principal, method, self._meter)

    def check_admin(self, method: str) -> Reply | None:
        """Return the error unless the caller is an admin, and write the audit record in either case.

        This is for an RPC in which only some requests need an admin. In mode `off`, nothing is recorded.
        """
        return self._guard.authorizer.check_admin(self._principal, method)

    def check_etcd_root(self, method: str) -> Reply | None:
        """Do as `check_admin`, but also accept a user with etcd's role `root`."""
        return self._guard.authorizer.check_etcd_root(self._principal, method)

    # Commands. `Caller` describes these methods.

    def admit(self, call: Call) -> Reply | None:
        self._is_counted = True
        source = self._source
        if self._relies_on_token or source.doubt is not None:
            rejection = self._rejection_in_any_mode(call.spec, call.request)
            if rejection is not None:
                return rejection

        identity = None
        if source.policy.mode or source.rejection is not None:
            identity = self._principal.identify()
            rejection = self._admit_command(identity, call.spec, call.request, call.size, len(call.command))
            if rejection is not None:
                return rejection
            if identity is not None and identity.usage.counts_bytes:
                call.caller = self  # `ended` charges the reply.

        if call.is_long_poll:
            rejection = self._track_long_poll(call, identity)
            if rejection is not None:
                return rejection
        if call.spec is RESERVE and source.policy.mode == ACCESS_ON:
            restrict(call, self.rights)
        set_actor(call, None if identity is None else identity.actor)
        return None

    def admit_request(self, spec: CommandSpec[Any], request: Message) -> Reply | None:
        self._is_counted = True
        source = self._source
        if self._relies_on_token or source.doubt is not None:
            rejection = self._rejection_in_any_mode(spec, request)
            if rejection is not None:
                return rejection
        if source.policy.mode or source.rejection is not None:
            return self._admit_command(self._principal.identify(), spec, request, 1, None)
        return None

    def admit_invalid(self, size_bytes: int) -> Reply | None:
        gate_result = self._gate("request", enforced_only=True)
        return (
            self._meter().charge(gate_result.usage.bulk, size_bytes)
            if isinstance(gate_result, Identity)
            else gate_result
        )

    def admit_needs(self, operation: str, needs: Sequence[Need], request: Message) -> Reply | None:
        """Authenticate, limit and authorize a request whose commands the node will execute on the caller's behalf."""
        doubt = self._guard.authorizer.rejection_if_in_doubt(self._principal, needs)
        if doubt is not None:
            return doubt
        gate_result = self._gate(operation, enforced_only=False)
        if not isinstance(gate_result, Identity):
            return gate_result

        if gate_result.usage.has_rates:
            rejection = self._meter().charge(gate_result.usage.bulk, request.ByteSize())
            if rejection is not None:
                return rejection
        return self._guard.authorizer.authorize(self._principal, gate_result, operation, needs)

    def recheck(self, spec: CommandSpec[Any] | None = None, request: Message | None = None) -> Reply | None:
        if spec is not None:
            return self.recheck_needs(spec.name, needs_of(spec, request))
        gate_result = self._gate("request", enforced_only=True)
        return None if isinstance(gate_result, Identity) else gate_result

    def recheck_needs(self, operation: str, needs: Iterable[Need | None]) -> Reply | None:
        """Do as `recheck`, for an operation with these needs."""
        gate_result = self._gate(operation, enforced_only=True)
        if gate_result is None:
            return self._guard.authorizer.rejection_if_in_doubt(self._principal, needs)
        return (
            self._guard.authorizer.authorize(self._principal, gate_result, operation, needs)
            if isinstance(gate_result, Identity)
            else gate_result
        )

    def readable(self, start: bytes, end: bytes) -> Sequence[tuple[bytes, bytes]]:
        is_enforced = self._source.policy.mode == ACCESS_ON
        if not is_enforced or self.rights.allows(Need(READ, start, end or None)):
            return ((start, end),)

        grants = (grant for grant in self.rights.grants() if grant.permission == READ)
        overlaps = ((max(start, grant.start), min(end or grant.end, grant.end or end)) for grant in grants)
        return [(first, last) for first, last in overlaps if not last or first < last]

    def ended(self, call: Call, reply: Reply) -> None:
        if call.is_long_poll:
            self._guard.rechecks.discard(call)
            if call.spec is CHANGES:
                self._meter().count_watches(-1)
        identity = self._principal.identity
        if identity is not None and identity.usage.counts_bytes:
            allowance = identity.usage.allowance_for(call.spec, call.request)
            allowance.bytes.charge(reply.ByteSize(), self._guard.clock.now())

    def count_operations(self, operations: int) -> None:
        """Count further operations of an admitted request toward the caller's limits."""
        identity = self._principal.identity
        if identity is not None:
            identity.usage.bulk.operations.charge(operations, self._guard.clock.now())

    def count_response(self, response: Message) -> None:
        identity = self._principal.identity
        if identity is not None and identity.usage.counts_bytes:
            identity.usage.bulk.bytes.charge(response.ByteSize(), self._guard.clock.now())

    def count_delivery(self, key: bytes, size_bytes: int) -> None:
        identity = self._principal.identity
        if identity is not None and identity.usage.counts_bytes:
            identity.usage.bulk.bytes.charge(size_bytes, self._guard.clock.now())
        self._guard.observer.count(self, key, size_bytes)

    def mark_counted(self) -> None:
        self._is_counted = True

    def standing_rejection(self) -> Reply | None:
        if self._source.policy.mode != ACCESS_ON or self._source.rejection is not None:
            return None
        identity = self._principal.identify()
        return self.problem if identity is None else identity.usage.bulk.rejection(self._guard.clock.now())

    def may_be_exempt(self, command: bytes) -> bool:
        return self._principal.identity is not None and may_be_upkeep(command)

    def count_rejections(self, rejection: Reply, calls: int) -> None:
        if is_overloaded(rejection):
            self._guard.audit.rate_limited += calls
        else:
            self._guard.audit.count_unauthenticated(calls, enforced=True)

    async def push_back(self) -> None:
        if self._principal.meter is not None:
            await self._principal.meter.push_back()

    @contextmanager
    def on_lockout(self, callback: Callable[[Reply], None], needs: Sequence[Need] | None = None) -> Iterator[None]:
        key = object()  # If `check` were its own key, it would form a reference cycle.

        def check() -> None:
            rejection = self.recheck() if needs is None else self.recheck_needs("request", needs)
            if rejection is not None:
                self._guard.rechecks.discard(key)
                callback(rejection)

        self._guard.rechecks.add(key, check)
        try:
            check()
            yield
        finally:
            self._guard.rechecks.discard(key)

    # The steps of the checks

    def _passes_staleness(self) -> bool:
        """Return whether the caller has the admin token, and the cluster does not wait for a restore to begin.

        Until a restore has stored its policy, the shards may be open and empty. A read or a backup would then find no
        keys, and a write would make the restore impossible.
        """
        source = self._source
        return self.is_local_admin and not (source.awaits_restore and not source.newest.version)

    def _gate(self, operation: str, *, enforced_only: bool) -> Identity | Reply | None:
        """Check the node's staleness and the caller's credentials, and return the identity to limit and authorize.

        Otherwise return the error, or None if the mode lets the request proceed without an identity. `enforced_only`
        treats mode `audit` like `off`, so that a request that is checked again is not recorded twice.
        """
        source = self._source
        if source.rejection is not None and not self._passes_staleness():
            return source.rejection
        if self._relies_on_token and (rejection := self._rejection_if_token_ended(operation)):
            return rejection
        mode = source.policy.mode
        if mode == ACCESS_OFF or (enforced_only and mode != ACCESS_ON):
            return None
        identity = self._principal.identify()
        return self._guard.authorizer.unauthenticated(self._principal, operation) if identity is None else identity

    def _admit_command(
        self, identity: Identity | None, spec: CommandSpec[Any], request: Any, operations: int, size_bytes: int | None
    ) -> Reply | None:
        """Limit and authorize a command of the current identity. A size of None is computed if it is needed.

        Every put and get passes through here, so this method does not call `_gate`.
        """
        if self._source.rejection is not None and not self._passes_staleness():
            return self._source.rejection
        if identity is None:
            return self._guard.authorizer.unauthenticated(self._principal, spec.name)

        if identity.usage.has_rates:
            size_bytes = request.ByteSize() if size_bytes is None else size_bytes
            rejection = identity.usage.admit(spec, request, operations, size_bytes, self._guard.clock.now())
            if rejection is not None and self._meter().enforce(rejection) is not None:
                return rejection

        shortcut = identity.shortcuts.get(spec)
        if shortcut is not None and shortcut(request):
            return None
        return self._guard.authorizer.authorize_command(
            self._principal, identity, spec, request, is_batch=operations > 1
        )

    def _rejection_in_any_mode(self, spec: CommandSpec[Any], request: Any) -> Reply | None:
        """Return the error for a command whose stream has outlasted its token, or that a node in doubt rejects."""
        if self._relies_on_token and (rejection := self._rejection_if_token_ended(spec.name)):
            return rejection
        return (
            None
            if self._source.doubt is None
            else self._guard.authorizer.rejection_if_in_doubt(self._principal, needs_of(spec, request))
        )

    def _track_long_poll(self, call: Call, identity: Identity | None) -> Reply | None:
        """Arrange for a long poll to end as soon as it is no longer allowed, or return the error that rejects it."""
        if call.spec is CHANGES:
            if identity is not None:
                rejection = identity.usage.watch_rejection(is_continuing=call.parsed.changes.continuing)
                if self._meter().enforce(rejection) is not None:
                    call.caller = None
                    return rejection
            self._meter().count_watches(1)
        call.caller = self
        self._guard.rechecks.add(call, partial(self._end_if_denied, call))
        return None

    def _end_if_denied(self, call: Call) -> None:
        rejection = self.recheck(call.spec, call.request)
        if rejection is not None:
            call.respond(rejection)


def client_caller() -> ClientCaller | None:
    """Return the client of the running RPC, or None if the caller is a node."""
    caller = current_caller()
    return caller if isinstance(caller, ClientCaller) else None
