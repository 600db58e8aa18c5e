"""Hashes the passwords of etcd's users, and exchanges them for login tokens. See "Passwords" in DESIGN.md."""

from __future__ import annotations

import asyncio
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from hashlib import scrypt
from hmac import compare_digest, digest
from typing import Final, TypeVar

from ostraka._shared import tokens
from ostraka.v1.access_pb2 import Password
from ostraka_server.calls import errors
from ostraka_server.calls.errors import RequestFailed

PASSWORD_BYTES_MAX: Final = 1024

WAITING_MAX: Final = 512
"""The number of requests that may wait for another request of the same user. It is below any default `rpcs_max`."""

COST: Final = 1 << 14
"""The parameter N of scrypt. With r = 8, one hash takes 16 MiB. Stored passwords depend on it."""

SALT_BYTES, KEY_BYTES = 16, 32

_T = TypeVar("_T")

_NO_PASSWORD: Final = Password(salt=bytes(SALT_BYTES))
"""Stands in for a user who does not exist or has no password. Checking it takes as long, and always fails."""


@dataclass(slots=True)
class _Queue:
    """The logins for one stored password."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    running: object = None
    length: int = 0
    masked_key: bytes = bytes(KEY_BYTES)
    """The derived key, masked with a fast hash of the password. It is known after the first successful login."""

    def end_turn(self, _: object) -> None:
        self.running = None
        self.length -= 1
        self.turn.release()


class Passwords:
    """The password hashing of one node. `in_thread` must run one function at a time, which bounds the memory."""

    def __init__(self, in_thread: Callable[[Callable[[], bytes]], Awaitable[bytes]]) -> None:
        self._in_thread = in_thread
        self._secret = secrets.token_bytes(KEY_BYTES)
        self._queues: dict[bytes, _Queue] = {}
        self._new_passwords = _Queue()
        self._waiting = 0

    async def hash(self, password: str) -> Password:
        """Return the stored form of a new password. Raises RequestFailed."""
        if len(password.encode()) > PASSWORD_BYTES_MAX:
            raise RequestFailed(errors.invalid(f"a password must have at most {PASSWORD_BYTES_MAX} bytes"))
        salt = secrets.token_bytes(SALT_BYTES)
        key = await self._in_turn(self._new_passwords, partial(self._derive, password, salt))
        return Password(salt=salt, hash=tokens.hash_of(_token(key)))

    async def log_in(self, password: str, stored: Password | None) -> tokens.Secret | None:
        """Return the login token, or None if the password is wrong. Raises RequestFailed if too many logins wait."""
        if len(password.encode()) > PASSWORD_BYTES_MAX:
            return None
        stored = _NO_PASSWORD if stored is None else stored
        queue = self._queues.setdefault(stored.hash, _Queue())
        return await self._in_turn(queue, partial(self._check, password, stored, queue))

    def retain(self, is_current: Callable[[bytes], bool]) -> None:
        """Forget the passwords for whose hashes `is_current` returns false."""
        self._queues = {key: queue for key, queue in self._queues.items() if queue.length or is_current(key)}

    async def _check(self, password: str, stored: Password, queue: _Queue) -> tokens.Secret | None:
        mask = digest(self._secret, stored.salt + password.encode(), "sha256")
        key = _xor(queue.masked_key, mask)
        if not (_matches(key, stored) or _matches(key := await self._derive(password, stored.salt), stored)):
            return None
        queue.masked_key = _xor(key, mask)
        return _token(key)

    async def _derive(self, password: str, salt: bytes) -> bytes:
        return await self._in_thread(partial(scrypt, password.encode(), salt=salt, n=COST, r=8, p=1, dklen=KEY_BYTES))

    async def _in_turn(self, queue: _Queue, work: Callable[[], Awaitable[_T]]) -> _T:
        """Run `work` after the earlier requests of a queue. Once it has started, it is not cancelled.

        A client could otherwise try passwords quickly, by cancelling each login that does not succeed immediately.
        """
        if queue.length and self._waiting >= WAITING_MAX:
            raise RequestFailed(errors.overloaded("this node's queue of logins"))
        queue.length += 1
        self._waiting += 1
        try:
            await queue.turn.acquire()
        except asyncio.CancelledError:
            queue.length -= 1
            raise
        finally:
            self._waiting -= 1
        queue.running = running = asyncio.ensure_future(work())
        running.add_done_callback(queue.end_turn)
        return await asyncio.shield(running)


def _token(key: bytes) -> tokens.Secret:
    return tokens.Secret(tokens.PREFIX + urlsafe_b64encode(key).rstrip(b"=").decode())


def _matches(key: bytes, stored: Password) -> bool:
    return compare_digest(tokens.hash_of(_token(key)), stored.hash)


def _xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one) ^ int.from_bytes(other)).to_bytes(KEY_BYTES)
