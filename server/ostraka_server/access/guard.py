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
    2. Staleness     A stale node rejects everyone except the holder of its admin token.
    3. Credentials   The caller must have an identity (`authentication.py`).
    4. Limits        The user must have some allowance left (`rate_limits.py`).
    5. Permissions   The user's rights must cover all needs.

A recheck omits step 4, reports staleness before doubt, and takes steps 3 and 5 only in mode `on`. `admit_rpc` has
exceptions, so that a cluster can be formed and recovered.

A need of None among a request's needs is one that no user can satisfy.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message

from ostraka._util.clock import Clock, WallClock
from ostraka.v1.access_pb2 import ACCESS_OFF, ACCESS_ON, ADMIN, BACKUP, READ, User
from ostraka.v1.exchange_pb2 import Actor, Reply
from ostraka_server.access import denials
from ostraka_server.access.audit import AuditLog
from ostraka_server.access.authentication import Authentication, Authenticator, Identity
from ostraka_server.access.credentials import SCHEME, AdminToken, Credentials
from ostraka_server.access.passwords import Passwords
from ostraka_server.access.permissions import ETCD_METHODS, METHODS, NEEDS, Audience, needs_of
from ostraka_server.access.policy import Policy
from ostraka_server.access.queues import needs_to_record
from ostraka_server.access.rate_limits import Allowance, may_be_upkeep
from ostraka_server.access.rechecks import Rechecks
from ostraka_server.access.reservations import restrict
from ostraka_server.access.rights import Need, Rights
from ostraka_server.access.source import PolicySource
from ostraka_server.access.strangers import ANYONE, Admission, Strangers
from ostraka_server.access.text import show
from ostraka_server.activity.observer import Observer
from ostraka_server.activity.records import Outcome
from ostraka_server.calls.call import NODE, Call, Caller, acting_as, current_caller
from ostraka_server.calls.conditions import Condition, is_overloaded
from ostraka_server.calls.stamping import stamp
from ostraka_server.commands.spec import CommandSpec
from ostraka_server.commands.table import CHANGES, COMPACT, RESERVE

__all__ = ["NODE", "Caller", "ClientCaller", "Credentials", "Guard", "acting_as", "client_caller"]

PUSH_BACK_S: Final = 0.01
"""How long the node delays a client after a limit has rejected one of its requests."""

_BEFORE_FORMATION: Final = frozenset(f"/ostraka.v1.Cluster/{name}" for name in ("Init", "Status", "Members"))
"""The RPCs that a node serves before it has any policy. They form a cluster, or show why the node is not in one."""

_RECOVERY: Final = frozenset({"/ostraka.v1.Recovery/Recover", "/ostraka.v1.Recovery/Inspect"})
"""The RPCs for admins that stay open on a node that may have missed the change to mode `on`. They return no data."""

_CARRY_COMMANDS: Final = frozenset(path for path, audience in METHODS.items() if audience is Audience.PER_COMMAND)
_INFRASTRUCTURE: Final = "/grpc.", "/xds."
"""Health checks, reflection and load reports, which are no client's load."""

_AUDIT_THEMSELVES: Final = "/ostraka.v1.Access/ChangePolicy", "/etcdserverpb.Auth/"
"""The RPCs whose handlers write their own audit records, which describe the change."""

_PRIVILEGED: Final = Audience.BACKUPS, Audience.ADMINS, Audience.ETCD_ROOTS
"""The audiences whose RPCs are audited as admin operations."""

_NO_RIGHTS: Final = Rights(())
_NO_CREDENTIALS: Final = Credentials()
_NOT_ATTEMPTED: Final = Authentication(identity=None)
"""The authentication of a caller whose identity has not been needed yet."""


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
    """The client of one RPC. It identifies itself again whenever the policy has changed or its token has expired.

    The credentials are read on first use, for example when `activity/` samples a request. Mode `off`, whose value is 0,
    therefore costs one test per command, and a stream that was opened in that mode is identified when the mode changes.
    """

    __slots__ = (
        "_authentication",
        "_credentials",
        "_expires_ms",
        "_guard",
        "_identity",
        "_is_counted",
        "_is_etcd_rpc",
        "_is_open_stream",
        "_last_name",
        "_method",
        "_must_push_back",
        "_policy",
        "_relies_on_token",
        "_source",
        "_was_limited",
        "_watches",
    )

    def __init__(self, guard: Guard, credentials: Credentials | Callable[[], Credentials]) -> None:
        self._guard = guard
        self._source = guard.source
        self._credentials = credentials
        self._policy: Policy | None = None
        """The policy under which the caller was last identified."""
        self._authentication = _NOT_ATTEMPTED
        # Every request reads these two fields of `_authentication`, so `_identify` copies them.
        self._identity: Identity | None = None
        self._expires_ms = 0
        self._last_name = ""
        """The user that the caller was last identified as, even if its token has been revoked since."""
        self._must_push_back = False
        """Whether a limit has rejected a request since the last `push_back`."""
        self._was_limited = False
        """Whether a limit has rejected a request at any time during the RPC."""
        self._method = ""
        self._relies_on_token = False
        """Whether the caller becomes a stranger during the RPC if its token is revoked or expires."""
        self._is_counted = False
        """Whether the observer counts the commands of this RPC, so that `close` need not count the RPC itself."""
        self._is_etcd_rpc = False
        """Whether the RPC belongs to etcd's API. `open` sets it before the caller is first identified."""
        self._is_open_stream = False
        """Whether the RPC counts toward `UserUsage.streams` whenever the caller has an identity."""
        self._watches = 0
        """This caller's share of `UserUsage.watches`."""

    # Who the caller is, in every mode

    @property
    def user(self) -> User | None:
        """The caller's user, or None if its credentials identify none."""
        identity = self._identify()
        return None if identity is None else identity.user

    @property
    def name(self) -> str:
        """The name of the caller's user, or "" if there is none."""
        identity = self._identify()
        return "" if identity is None else identity.name

    @property
    def rights(self) -> Rights:
        identity = self._identify()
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
        self._identify()
        return self._authentication.is_local_admin

    @property
    def is_etcd_root(self) -> bool:
        """Whether the caller uses etcd's API, and has etcd's role `root`."""
        if not self._is_etcd_rpc:
            return False
        user = self.user
        return user is not None and self._source.policy.is_etcd_root(user)

    def is_etcd_user(self, name: str) -> bool:
        """Return whether the user with this name was created through etcd's API, so that etcd's root manages it."""
        user = self._source.policy.users.get(name)
        return user is not None and user.from_etcd

    @property
    def is_private(self) -> bool:
        """Whether the connection uses TLS or comes from a loopback address."""
        return self._read_credentials().is_private

    @property
    def problem(self) -> Reply | None:
        """The error that says why the caller is not identified, or None if it is."""
        return self._unauthenticated_error(self._authentication.problem) if self._identify() is None else None

    @property
    def is_anonymous(self) -> bool:
        """Whether the caller is not identified and has sent no token, not even an unusable one."""
        credentials = self._read_credentials()
        return not (credentials.token_hash or credentials.flaw) and self._identify() is None

    @property
    def token_hash(self) -> bytes:
        """The hash of the caller's token. It is empty if it has sent none that is usable."""
        return self._read_credentials().token_hash

    @property
    def certificate_names(self) -> Sequence[str]:
        """The names in the caller's certificate. They count only if it has sent no `authorization` header."""
        return self._read_credentials().certificate_names

    @property
    def peer(self) -> str:
        """The client's network address."""
        return self._read_credentials().peer

    @property
    def actor(self) -> Actor | None:
        if not self._source.policy.mode:
            return None
        identity = self._identify()
        return None if identity is None else identity.actor

    def origin(self, index: int) -> tuple[str, str]:
        if self._source.policy.mode:
            self._identify()
        return self._last_name, self.peer

    def with_token(self, token: str) -> ClientCaller:
        """Return the caller that this client would be if it had sent `token` on the same connection."""
        own = self._read_credentials()
        caller = ClientCaller(self._guard, Credentials([SCHEME + token], is_private=own.is_private, peer=own.peer))
        caller._is_etcd_rpc = self._is_etcd_rpc
        return caller

    def _unauthenticated_error(self, why: str) -> Reply:
        """Return an error with the cluster's id, by which a client notices that the cluster has been replaced."""
        return Condition.UNAUTHENTICATED.reply(why, cluster=self._source.cluster)

    def _read_credentials(self) -> Credentials:
        if not isinstance(self._credentials, Credentials):
            self._credentials = self._credentials()
        return self._credentials

    def _identify(self) -> Identity | None:
        """Return the caller's identity, or None. It is cached until the policy changes or the token expires."""
        policy = self._source.policy
        if policy is self._policy and not (self._expires_ms and self._guard.wall.unix_ms() >= self._expires_ms):
            return self._identity

        self._policy = policy
        authentication = self._authenticate()
        identity = authentication.identity
        if self._is_open_stream or self._watches:
            self._move_usage(self._identity, identity)

        self._authentication = authentication
        self._identity = identity
        self._expires_ms = authentication.expires_ms
        if identity is not None:
            self._last_name = identity.name
        return identity

    def _move_usage(self, old: Identity | None, new: Identity | None) -> None:
        """Count the caller's open stream and its watches toward the limits of its new identity."""
        streams = 1 if self._is_open_stream else 0
        if old is not None:
            old.usage.streams -= streams
            old.usage.watches -= self._watches
        if new is not None:
            new.usage.streams += streams
            new.usage.watches += self._watches

    # Strangers

    @property
    def needs_token(self) -> bool:
        """Whether this node rejects the caller's RPCs in every mode unless they have a token."""
        admission = self._guard.admission
        return admission.checks_rpcs and not admission.admits(self._read_credentials())

    @property
    def is_stranger(self) -> bool:
        """Whether the caller identifies no user, and the node would not serve it for its connection alone."""
        return self._guard.strangers.includes(self._read_credentials(), self._authenticate)

    def rejection_if_stranger(self, operation: str) -> Reply | None:
        """Return the error for a stranger, unless the mode is `on`, whose own checks reject it."""
        if self._source.policy.mode == ACCESS_ON or not self.is_stranger:
            return None
        return self._guard.strangers.reject(operation, self._read_credentials(), self._authenticate())

    def _rejection_if_token_ended(self, operation: str) -> Reply | None:
        """Do as `rejection_if_stranger` during an RPC. A stream can outlast the token that has opened it."""
        return self.rejection_if_stranger(operation) if self._identify() is None else None

    def _authenticate(self) -> Authentication:
        """Check the credentials against the current policy, without adopting the identity and its limits."""
        return self._guard.authenticator.authenticate(self._read_credentials(), self._source.policy, self._is_etcd_rpc)

    # RPCs

    def open(self, method: str, *, is_stream: bool = False) -> Reply | None:
        """Admit an RPC like `admit_rpc`, and count it if it is a stream. Call `close` when it has ended."""
        source = self._source
        self._is_etcd_rpc = method in ETCD_METHODS
        self._method = method
        if self._guard.admission.checks_rpcs and self._guard.audiences.get(method) is not Audience.ANYONE:
            rejection = self.rejection_if_stranger(method)
            if rejection is not None:
                return rejection
            self._relies_on_token = self.needs_token
        if not source.policy.mode and source.rejection is None and source.doubt is None:
            self._is_open_stream = is_stream  # `_identify` charges the stream if the mode changes later.
            return None

        rejection = self.admit_rpc(method)
        if rejection is not None or not is_stream or self._guard.audiences.get(method) is Audience.ANYONE:
            return rejection

        identity = self._identify()
        if identity is not None:
            rejection = self._enforce_limit(identity.usage.stream_rejection())
            if rejection is not None:
                return rejection
            identity.usage.streams += 1
        self._is_open_stream = True
        return None

    def close(self, messages: Iterable[object] = (), error: BaseException | None = None) -> None:
        """End the RPC. Unless its commands were counted, count the RPC with the request and response in `messages`."""
        if not (self._is_counted and self._method in _CARRY_COMMANDS):
            self._count_rpc(messages, has_failed=isinstance(error, Exception))

        # If the caller was never identified, `_credentials` may still be a function that refers to the connection. It
        # is replaced, because the RPC's timers may keep this object alive. Unfinished calls still need the address.
        if self._policy is None:
            may_have_calls = self._is_counted and (error is not None or self._is_open_stream)
            self._credentials = Credentials(peer=self.peer) if may_have_calls else _NO_CREDENTIALS

        if self._is_open_stream and self._identity is not None:
            self._identity.usage.streams -= 1
        self._is_open_stream = False

    def _count_rpc(self, messages: Iterable[object], *, has_failed: bool) -> None:
        if not self._method.startswith(_INFRASTRUCTURE):
            size_bytes = sum([message.ByteSize() for message in messages if isinstance(message, Message)])
            failure = Outcome.THROTTLED if self._was_limited else Outcome.ERROR
            self._guard.observer.count(self, b"", size_bytes, failure if has_failed else Outcome.OK)

    def admit_rpc(self, method: str) -> Reply | None:
        """Return the error that rejects the RPC with this path, or None if the caller may start it.

        This also charges an RPC without commands to the rate limits, and writes the audit records.
        """
        source = self._source
        audience = self._guard.audiences.get(method)
        mode = source.policy.mode
        staleness = source.rejection
        if audience in _PRIVILEGED and method not in _RECOVERY:
            doubt = self._rejection_if_in_doubt([NEEDS[audience]])
            if doubt is not None:
                return doubt
        if audience is Audience.ANYONE or (not mode and staleness is None):
            return None

        identity = self._identify()
        if staleness is not None and not self._authentication.is_local_admin:
            return self._check_rpc_while_stale(method, audience, identity)
        if not mode:
            return None
        if identity is None:
            return self._unauthenticated(method)
        if audience is Audience.PER_COMMAND:
            return None
        return self._admit_rpc_without_commands(method, audience, identity)

    def _admit_rpc_without_commands(self, method: str, audience: Audience | None, identity: Identity) -> Reply | None:
        """Charge an RPC to the allowance for upkeep, check that the user is in its audience, and audit it."""
        rejection = self._charge(identity.usage.upkeep, size_bytes=0)
        if rejection is not None:
            return rejection

        if audience is None:
            return self._deny(identity, method, None)
        need = NEEDS.get(audience)
        is_root = audience is Audience.ETCD_ROOTS and self.is_etcd_root
        if need is not None and not (is_root or identity.rights.allows(need)):
            return self._deny(identity, method, need)
        if audience in _PRIVILEGED and not method.startswith(_AUDIT_THEMSELVES):
            self._guard.audit.admin(identity.name, self.peer, method)
        return None

    def _check_rpc_while_stale(self, method: str, audience: Audience | None, identity: Identity | None) -> Reply | None:
        """Do as `admit_rpc` while the policy is too stale. A token is never called unknown, because it may be new."""
        source = self._source
        is_unauthenticated = identity is None and source.policy.mode == ACCESS_ON
        if audience is Audience.PER_COMMAND and not is_unauthenticated:
            return None  # Its commands are rejected, but a stream stays open until the node has caught up.
        if audience in NEEDS and is_unauthenticated and not self.token_hash:
            return self._unauthenticated(method)  # This shows `ostraka recover` that the node is running.
        if method in _BEFORE_FORMATION and not source.policy.version:
            return None
        return source.rejection

    def check_admin(self, method: str) -> Reply | None:
        """Return the error unless the caller is an admin, and write the audit record in either case.

        This is for an RPC in which only some requests need an admin. In mode `off`, nothing is recorded.
        """
        doubt = self._rejection_if_in_doubt([Need(ADMIN)])
        if doubt is not None:
            return doubt
        if self._source.policy.mode == ACCESS_OFF:
            return None

        identity = self._identify()
        if identity is None:
            return self._unauthenticated(method)
        if not identity.rights.is_admin:
            return self._deny(identity, method, Need(ADMIN))
        self._guard.audit.admin(identity.name, self.peer, method)
        return None

    def check_etcd_root(self, method: str) -> Reply | None:
        """Do as `check_admin`, but also accept a user with etcd's role `root`.

        In mode `audit`, even a node in doubt accepts that user, because mode `on` would accept it too.
        """
        if self._source.policy.mode == ACCESS_OFF or not self.is_etcd_root:
            return self.check_admin(method)
        self._guard.audit.admin(self.name, self.peer, method)
        return None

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
            rejection = self._admit_command(call.spec, call.request, call.size, len(call.command))
            if rejection is not None:
                return rejection
            identity = self._identity
            if identity is not None and identity.usage.counts_bytes:
                call.caller = self  # `ended` charges the reply.

        if call.is_long_poll:
            rejection = self._track_long_poll(call, identity)
            if rejection is not None:
                return rejection
        if call.spec is RESERVE and source.policy.mode == ACCESS_ON:
            restrict(call, self.rights)
        stamp(call, None if identity is None else identity.actor)
        return None

    def admit_request(self, spec: CommandSpec[Any], request: Message) -> Reply | None:
        self._is_counted = True
        if self._relies_on_token or self._source.doubt is not None:
            rejection = self._rejection_in_any_mode(spec, request)
            if rejection is not None:
                return rejection
        if self._source.policy.mode or self._source.rejection is not None:
            return self._admit_command(spec, request, 1, None)
        return None

    def admit_invalid(self, size_bytes: int) -> Reply | None:
        gate_result = self._gate("request", enforced_only=True)
        return self._charge(gate_result.usage.bulk, size_bytes) if isinstance(gate_result, Identity) else gate_result

    def admit_needs(self, operation: str, needs: Sequence[Need], request: Message) -> Reply | None:
        """Authenticate, limit and authorize a request whose commands the node will execute on the caller's behalf."""
        doubt = self._rejection_if_in_doubt(needs)
        if doubt is not None:
            return doubt
        gate_result = self._gate(operation, enforced_only=False)
        if not isinstance(gate_result, Identity):
            return gate_result

        if gate_result.usage.has_rates:
            rejection = self._charge(gate_result.usage.bulk, request.ByteSize())
            if rejection is not None:
                return rejection
        return self._authorize(gate_result, operation, needs)

    def recheck(self, spec: CommandSpec[Any] | None = None, request: Message | None = None) -> Reply | None:
        if spec is not None:
            return self.recheck_needs(spec.name, needs_of(spec, request))
        gate_result = self._gate("request", enforced_only=True)
        return None if isinstance(gate_result, Identity) else gate_result

    def recheck_needs(self, operation: str, needs: Iterable[Need | None]) -> Reply | None:
        """Do as `recheck`, for an operation with these needs."""
        gate_result = self._gate(operation, enforced_only=True)
        if gate_result is None:
            return self._rejection_if_in_doubt(needs)
        return self._authorize(gate_result, operation, needs) if isinstance(gate_result, Identity) else gate_result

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
                self._count_watches(-1)
        identity = self._identity
        if identity is not None and identity.usage.counts_bytes:
            allowance = identity.usage.allowance_for(call.spec, call.request)
            allowance.bytes.charge(reply.ByteSize(), self._guard.clock.now())

    def count_operations(self, operations: int) -> None:
        """Count further operations of an admitted request toward the caller's limits."""
        identity = self._identity
        if identity is not None:
            identity.usage.bulk.operations.charge(operations, self._guard.clock.now())

    def count_response(self, response: Message) -> None:
        identity = self._identity
        if identity is not None and identity.usage.counts_bytes:
            identity.usage.bulk.bytes.charge(response.ByteSize(), self._guard.clock.now())

    def count_delivery(self, key: bytes, size_bytes: int) -> None:
        identity = self._identity
        if identity is not None and identity.usage.counts_bytes:
            identity.usage.bulk.bytes.charge(size_bytes, self._guard.clock.now())
        self._guard.observer.count(self, key, size_bytes)

    def mark_counted(self) -> None:
        self._is_counted = True

    def standing_rejection(self) -> Reply | None:
        if self._source.policy.mode != ACCESS_ON or self._source.rejection is not None:
            return None
        identity = self._identify()
        return self.problem if identity is None else identity.usage.bulk.rejection(self._guard.clock.now())

    def may_be_exempt(self, command: bytes) -> bool:
        return self._identity is not None and may_be_upkeep(command)

    def count_rejections(self, rejection: Reply, calls: int) -> None:
        if is_overloaded(rejection):
            self._guard.audit.rate_limited += calls
        else:
            self._guard.audit.count_unauthenticated(calls, enforced=True)

    async def push_back(self) -> None:
        if self._must_push_back:
            self._must_push_back = False
            await self._guard.clock.sleep(PUSH_BACK_S)

    @contextmanager
    def on_lockout(self, callback: Callable[[Reply], None], needs: Sequence[Need] | None = None) -> Iterator[None]:
        def check() -> None:
            rejection = self.recheck() if needs is None else self.recheck_needs("request", needs)
            if rejection is not None:
                self._guard.rechecks.discard(check)
                callback(rejection)

        self._guard.rechecks.add(key=check, check=check)
        try:
            check()
            yield
        finally:
            self._guard.rechecks.discard(check)

    # The steps of the checks

    def _gate(self, operation: str, *, enforced_only: bool) -> Identity | Reply | None:
        """Check the node's staleness and the caller's credentials, and return the identity to limit and authorize.

        Otherwise return the error, or None if the mode lets the request proceed without an identity. `enforced_only`
        treats mode `audit` like `off`, so that a request that is checked again is not recorded twice.
        """
        source = self._source
        if source.rejection is not None and not self.is_local_admin:
            return source.rejection
        if self._relies_on_token and (rejection := self._rejection_if_token_ended(operation)):
            return rejection
        mode = source.policy.mode
        if mode == ACCESS_OFF or (enforced_only and mode != ACCESS_ON):
            return None
        identity = self._identify()
        return self._unauthenticated(operation) if identity is None else identity

    def _authorize(self, identity: Identity, operation: str, needs: Iterable[Need | None]) -> Reply | None:
        """Deny an operation for the first of its needs that the user lacks."""
        for need in needs:
            if need is None or not identity.rights.allows(need):
                return self._deny(identity, operation, need)
        return None

    def _admit_command(
        self, spec: CommandSpec[Any], request: Any, operations: int, size_bytes: int | None
    ) -> Reply | None:
        """Authenticate, limit and authorize a command, in this order. A size of None is computed if it is needed.

        Every put and get passes through here, so this method does not call `_gate` and `_authorize`.
        """
        identity = self._identify()  # This also updates `_authentication`.
        source = self._source
        if source.rejection is not None and not self._authentication.is_local_admin:
            return source.rejection
        if identity is None:
            return self._unauthenticated(spec.name)

        if identity.usage.has_rates:
            size_bytes = request.ByteSize() if size_bytes is None else size_bytes
            rejection = identity.usage.admit(spec, request, operations, size_bytes, self._guard.clock.now())
            if rejection is not None and self._enforce_limit(rejection) is not None:
                return rejection

        shortcut = identity.shortcuts.get(spec)
        if shortcut is not None and shortcut(request):
            return None
        is_admin_operation = False
        for need in needs_of(spec, request):
            # etcd's root may compact without being an admin, because etcd's API compacts only the shard of its prefix.
            if need is None or not (identity.rights.allows(need) or (spec is COMPACT and self.is_etcd_root)):
                return self._deny_command(identity, spec, request, need, is_batch=operations > 1)
            is_admin_operation |= need.permission in (BACKUP, ADMIN)

        if is_admin_operation:
            bounds = spec.bounds(request)
            self._guard.audit.admin(identity.name, self.peer, spec.name, f"at {show(bounds.start)}" if bounds else "")
        return None

    def _charge(self, allowance: Allowance, size_bytes: int) -> Reply | None:
        """Charge one operation. Return the error if the allowance is used up and limits are enforced."""
        now = self._guard.clock.now()
        if allowance.try_charge(1, size_bytes, now):
            return None
        return self._enforce_limit(allowance.rejection(now))

    def _rejection_in_any_mode(self, spec: CommandSpec[Any], request: Any) -> Reply | None:
        """Return the error for a command whose stream has outlasted its token, or that a node in doubt rejects."""
        if self._relies_on_token and (rejection := self._rejection_if_token_ended(spec.name)):
            return rejection
        return None if self._source.doubt is None else self._rejection_if_in_doubt(needs_of(spec, request))

    def _rejection_if_in_doubt(self, needs: Iterable[Need | None]) -> Reply | None:
        """Return the error if the node may have missed the change to mode `on`, which would deny these needs."""
        if self._source.doubt is None:
            return None
        identity = self._identify()
        is_allowed = identity is not None and all(need is not None and identity.rights.allows(need) for need in needs)
        return None if is_allowed else self._source.doubt

    def _track_long_poll(self, call: Call, identity: Identity | None) -> Reply | None:
        """Arrange for a long poll to end as soon as it is no longer allowed, or return the error that rejects it."""
        if call.spec is CHANGES:
            if identity is not None:
                rejection = identity.usage.watch_rejection(is_continuing=call.parsed.changes.continuing)
                if self._enforce_limit(rejection) is not None:
                    call.caller = None
                    return rejection
            self._count_watches(1)
        call.caller = self
        self._guard.rechecks.add(call, partial(self._end_if_denied, call))
        return None

    def _end_if_denied(self, call: Call) -> None:
        rejection = self.recheck(call.spec, call.request)
        if rejection is not None:
            call.respond(rejection)

    def _count_watches(self, change: int) -> None:
        self._watches += change
        if self._identity is not None:
            self._identity.usage.watches += change

    # Each of these methods records a rejection, and returns it unless the mode is `audit`.

    def _unauthenticated(self, operation: str) -> Reply | None:
        enforced = self._source.policy.mode == ACCESS_ON
        self._guard.audit.unauthenticated(
            self.peer,
            operation,
            self._authentication.problem,
            enforced=enforced,
            user=self._authentication.expired_user,
        )
        return self._unauthenticated_error(self._authentication.problem) if enforced else None

    def _deny(self, identity: Identity, operation: str, need: Need | None) -> Reply | None:
        enforced = self._source.policy.mode == ACCESS_ON
        self._guard.audit.denied(identity.name, self.peer, operation, need, enforced=enforced)
        return denials.denied(identity.name, operation, need) if enforced else None

    def _deny_command(
        self, identity: Identity, spec: CommandSpec[Any], request: Any, need: Need | None, *, is_batch: bool
    ) -> Reply | None:
        enforced = self._source.policy.mode == ACCESS_ON
        # A command gets at most one record, and none if it is only a producer's attempt to add a job.
        missing = list(islice(needs_to_record(spec, request, identity.rights, enforced=enforced), 1))
        if missing:
            self._guard.audit.denied(identity.name, self.peer, spec.name, missing[0], enforced=enforced)
        return denials.denied(identity.name, spec.name, need, is_batch=is_batch) if enforced else None

    def _enforce_limit(self, rejection: Reply | None) -> Reply | None:
        """Count the rejection of a limit, and make the next `push_back` wait. Limits apply only in mode `on`."""
        if rejection is None or self._source.policy.mode != ACCESS_ON:
            return None
        self._guard.audit.rate_limited += 1
        self._must_push_back = True
        self._was_limited = True
        return rejection


def client_caller() -> ClientCaller | None:
    """Return the client of the running RPC, or None if the caller is a node."""
    caller = current_caller()
    return caller if isinstance(caller, ClientCaller) else None
