"""A single node with a guard, whose policy a test replaces directly."""

from pathlib import Path
from typing import Any

from ostraka._protocol import tokens
from ostraka._util.clock import Clock
from ostraka.v1.access_pb2 import (
    ACCESS_ON,
    LOCK,
    MONITOR,
    READ,
    WRITE,
    AccessGrant,
    AccessMode,
    Role,
    Token,
    User,
    UserLimits,
)
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.api.admin.methods import AUDIENCES
from ostraka_server.base.levels import HIGHEST
from ostraka_server.rules.commands.bounds import after_prefix
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.guard import Caller, ClientCaller, Credentials, Guard
from ostraka_server.services.access.policy import Policy
from tests.rigs.clocks import EPOCH_MS
from tests.rigs.node.stepped import SteppedNode


def token_of(user: str) -> str:
    return f"secret-{user}".ljust(40, "x")


def put(key: bytes, value: bytes = b"") -> Command:
    return Command(put={"key": key, "value": value})


def watch(key: bytes, **fields: Any) -> Command:
    return Command(changes={"key": key, "after": 1, **fields})


class _Source:
    def __init__(self) -> None:
        self.policy = Policy()
        self.rejection: Reply | None = None
        self.doubt: Reply | None = None
        self.awaits_restore = False
        self.listeners: list[Any] = []
        self.feature_level = HIGHEST
        self.cluster = 1

    async def in_thread(self, work: object, thread: str) -> bytes:
        """Stand in for the hashing of a password, which no user here has."""
        return bytes(32)


class GuardedNode(SteppedNode):
    """Starts in mode `on` with the users `a` and `b`, who may read, write and lock the prefixes `a/` and `b/`."""

    def __init__(self, clock: Clock, admin_token_file: Path | None = None) -> None:
        super().__init__(clock)
        self.source: Any = _Source()
        self.audit = AuditLog(clock)
        self.guard = Guard(self.source, self.audit, clock, self, admin_token_file, AUDIENCES)
        self._mode = ACCESS_ON
        self._users: dict[str, User] = {}
        self._roles: dict[str, Any] = {}
        self.set_user("a")
        self.set_user("b")

    def unix_ms(self) -> int:
        return EPOCH_MS + int(self.clock.now() * 1000)

    def set_user(self, name: str, *, may: tuple[Any, ...] = (READ, WRITE, LOCK), ttl_s: int = 0, **limits: int) -> None:
        """Create or replace a user, who has a token and the certificate `NAME.example`."""
        prefix = f"{name}/".encode()
        grants = [
            AccessGrant(permission=each)
            if each == MONITOR
            else AccessGrant(permission=each, start=prefix, end=after_prefix(prefix))
            for each in may
        ]
        token = Token(hash=tokens.hash_of(token_of(name)), expires_unix_ms=ttl_s and self.unix_ms() + ttl_s * 1000)
        self._roles[name] = Role(name=name, grants=grants)
        self._users[name] = User(
            name=name, roles=[name], certificates=[f"{name}.example"], tokens=[token], limits=UserLimits(**limits)
        )
        self._publish()

    def remove_user(self, name: str) -> None:
        del self._users[name]
        self._publish()

    def set_mode(self, mode: AccessMode.ValueType) -> None:
        self._mode = mode
        self._publish()

    def set_rejection(self, rejection: Reply | None) -> None:
        self.source.rejection = rejection
        self._publish()

    def caller(self, user: str | None) -> ClientCaller:
        return self.guard.caller(Credentials([f"Bearer {token_of(user)}"] if user else [], is_private=True))

    def send(self, caller: Caller, command: Command, **flags: Any) -> list[Reply]:
        """Submit a command, and return the list that receives its reply."""
        return self.submit(command, 30_000, caller=caller, **flags)

    def reason(self, caller: Caller, command: Command, **flags: Any) -> int:
        """Execute a command, and return the reason of its error or 0."""
        (reply,) = self.send(caller, command, **flags)
        return reply.error.detail.reason

    def _publish(self) -> None:
        self.source.policy = Policy(self.source.policy.version + 1, self._mode, dict(self._users), dict(self._roles))
        for listener in self.source.listeners:
            listener()
