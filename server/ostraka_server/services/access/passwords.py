"""Hashes the passwords of etcd's users, and exchanges them for login tokens. See "Passwords" in DESIGN.md."""

import asyncio
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from hashlib import scrypt
from hmac import compare_digest, digest
from typing import Final

from ostraka._protocol import tokens
from ostraka.v1.access_pb2 import Password
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed

PASSWORD_BYTES_MAX: Final = 1024

WAITING_MAX: Final = 1024
"""The number of requests that may wait for the hash of another request. It is half of the lowest default `rpcs_max`."""

COST: Final = 1 << 14
"""The parameter N of scrypt. One hash takes 16 MiB. Stored passwords that record no parameters depend on it."""

BLOCK_SIZE: Final = 8
"""The parameter r of scrypt, on which those passwords also depend."""

PASSES: Final = 5
"""The parameter p of scrypt for new passwords. Of OWASP's equivalent minimums, this one needs little memory."""

_UNRECORDED_PASSES: Final = 1
"""The parameter p of the stored passwords that record no parameters."""

SALT_BYTES = 16
KEY_BYTES = 32

_NO_PASSWORD: Final = Password(salt=bytes(SALT_BYTES))
"""Stands in for a user who does not exist or has no password. Checking it takes as long, and always fails."""


@dataclass(slots=True)
class _LoginQueue:
    """The logins for one stored password, which wait while one of them is hashed. All unknown users share a queue.

    A flood of logins therefore delays another user by only one hash for each flooded queue.
    """

    hashing: asyncio.Task[bytes] | None = None
    masked_key: bytes = bytes(KEY_BYTES)
    """The derived key, masked with a fast hash of the password. It is known after the first successful login."""


class Passwords:
    """The password hashing of one node. `in_thread` must run one function at a time, which bounds the memory."""

    def __init__(self, in_thread: Callable[[Callable[[], bytes]], Awaitable[bytes]]) -> None:
        self._in_thread = in_thread
        self._secret = secrets.token_bytes(KEY_BYTES)
        self._queues: dict[bytes, _LoginQueue] = {}
        self._new_passwords = _LoginQueue()
        self._waiting = 0

    async def hash(self, password: str) -> Password:
        """Return the stored form of a new password. Raises RequestFailed."""
        if len(password.encode()) > PASSWORD_BYTES_MAX:
            raise RequestFailed(errors.invalid(f"a password must have at most {PASSWORD_BYTES_MAX} bytes"))
        # An older hash records no parameters. A login never replaces it, because that would end the user's tokens.
        stored = Password(salt=secrets.token_bytes(SALT_BYTES), n=COST, r=BLOCK_SIZE, p=PASSES)

        await self._until_idle(self._new_passwords)
        key = await self._derive(self._new_passwords, partial(_key_of, password, stored))
        stored.hash = tokens.hash_of(_token(key))
        return stored

    async def log_in(self, password: str, stored: Password | None) -> tokens.Secret | None:
        """Return the login token, or None if the password is wrong. Raises RequestFailed if too many logins wait."""
        if len(password.encode()) > PASSWORD_BYTES_MAX:
            return None
        stored = _NO_PASSWORD if stored is None else stored
        queue = self._queues.setdefault(stored.hash, _LoginQueue())
        mask = digest(self._secret, stored.salt + password.encode(), "sha256")

        # The right password unmasks the key of an earlier login, so thousands of clients can log in at the same time.
        # A wrong one always costs a whole hash, because this fast path would otherwise allow fast guessing.
        await self._until_idle(queue)
        key = _xor(queue.masked_key, mask)
        if not _matches(key, stored):
            key = await self._derive(queue, partial(_key_of_attempt, password, stored))
            if not _matches(key, stored):
                return None
        queue.masked_key = _xor(key, mask)
        return _token(key)

    def retain(self, is_current: Callable[[bytes], bool]) -> None:
        """Forget the passwords for whose hashes `is_current` returns false. The queue of unknown users is kept."""
        self._queues = {
            stored_hash: queue
            for stored_hash, queue in self._queues.items()
            if stored_hash == _NO_PASSWORD.hash or is_current(stored_hash)
        }

    async def _until_idle(self, queue: _LoginQueue) -> None:
        """Wait until a queue has no hash in progress. All requests that need none then continue together."""
        while queue.hashing is not None:
            if self._waiting >= WAITING_MAX:
                raise RequestFailed(errors.overloaded("this node's queue of logins"))
            self._waiting += 1
            try:
                await asyncio.wait([queue.hashing])
            finally:
                self._waiting -= 1

    async def _derive(self, queue: _LoginQueue, work: Callable[[], bytes]) -> bytes:
        """Derive a key. The queue stays busy for the whole hash, so that cancelling a wrong guess saves no time."""

        async def run() -> bytes:
            try:
                return await self._in_thread(work)
            finally:
                queue.hashing = None

        queue.hashing = asyncio.create_task(run())
        return await asyncio.shield(queue.hashing)


def _key_of(password: str, stored: Password) -> bytes:
    n = stored.n or COST
    r = stored.r or BLOCK_SIZE
    p = stored.p or _UNRECORDED_PASSES
    return scrypt(password.encode(), salt=stored.salt, n=n, r=r, p=p, dklen=KEY_BYTES)


def _key_of_attempt(password: str, stored: Password) -> bytes:
    """Derive the key of a login. A failure takes equally long for older hashes, newer hashes and unknown users."""
    key = _key_of(password, stored)
    remaining_passes = PASSES - (stored.p or _UNRECORDED_PASSES)
    if not _matches(key, stored) and remaining_passes > 0:
        _key_of(password, Password(salt=stored.salt, p=remaining_passes))  # This only takes up the missing time.
    return key


def _token(key: bytes) -> tokens.Secret:
    return tokens.Secret(tokens.PREFIX + urlsafe_b64encode(key).rstrip(b"=").decode())


def _matches(key: bytes, stored: Password) -> bool:
    return compare_digest(tokens.hash_of(_token(key)), stored.hash)


def _xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one) ^ int.from_bytes(other)).to_bytes(KEY_BYTES)
