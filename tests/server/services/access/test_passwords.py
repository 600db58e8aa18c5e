"""Passwords are exchanged for login tokens, and the work of hashing them is bounded."""

import asyncio
from collections.abc import Callable
from hashlib import scrypt
from unittest.mock import patch

import pytest

from ostraka._protocol import tokens
from ostraka.v1.access_pb2 import ACCESS_ON, Password
from ostraka_server.replica.calls.conditions import is_overloaded
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.services.access import passwords
from ostraka_server.services.access.passwords import PASSWORD_BYTES_MAX, WAITING_MAX, Passwords
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.http.json_node import JsonNode

HASH_S = 0.05


class Node:
    """Hashes one password at a time, cheaply, and counts the hashes."""

    def __init__(self, clock: VirtualClock) -> None:
        self.passwords, self.hashes, self.passes = Passwords(self._in_thread), 0, 0
        self._clock, self._thread = clock, asyncio.Lock()

    async def _in_thread(self, work: Callable[[], bytes]) -> bytes:
        self.hashes += 1
        async with self._thread:
            await self._clock.sleep(HASH_S)
        with patch.object(passwords, "scrypt", self._cheap_scrypt):
            return work()

    def _cheap_scrypt(self, password, *, n, p, **options):
        self.passes += p
        return scrypt(password, n=2, p=p, **options)

    def start(self, password: str, stored: Password | None) -> asyncio.Task[tokens.Secret | None]:
        return asyncio.create_task(self.passwords.log_in(password, stored))


def test_a_stored_password_keeps_its_token() -> None:
    """Data directories and backups hold such hashes, so neither the function nor its parameters may change."""

    async def directly(work: Callable[[], bytes]) -> bytes:
        return work()

    token = "ostraka_GEDJYvr1TTZZVHi5iklTNhA_nLp9g5KhNbwch1iOI78"
    stored = Password(salt=b"0123456789abcdef", hash=tokens.hash_of(token))
    assert asyncio.run(Passwords(directly).log_in("pässword", stored)) == token


@virtual_time
async def test_every_node_derives_the_same_token_until_the_password_is_set_again(clock: VirtualClock) -> None:
    one, other = Node(clock).passwords, Node(clock).passwords
    stored = await one.hash("secret")
    token = await one.log_in("secret", stored)
    assert token is not None and token == await other.log_in("secret", stored)
    for wrong in ("Secret", "", token, stored.hash.hex(), "x" * (PASSWORD_BYTES_MAX + 1)):
        assert await one.log_in(wrong, stored) is None
    assert await one.log_in("secret", await one.hash("secret")) not in (None, token)
    with pytest.raises(RequestFailed):
        await one.hash("x" * (PASSWORD_BYTES_MAX + 1))


@virtual_time
async def test_only_a_new_hash_has_the_higher_cost_but_every_failed_login_does(clock):
    node = Node(clock)
    newer = await node.passwords.hash("secret")
    older = Password(salt=b"s" * 16)  # As releases before 0.5 have stored it.
    with patch.object(passwords, "scrypt", node._cheap_scrypt):
        older.hash = tokens.hash_of(passwords._token(passwords._key_of("secret", older)))
    assert (newer.n, newer.r, newer.p) == (1 << 14, 8, 5)

    successes = [(older, "secret", 1), (newer, "secret", 5)]
    failures = [(each, "x", 5) for each in (older, newer, None)]
    for stored, password, passes in successes + failures:
        node = Node(clock)
        assert bool(await node.start(password, stored)) == (password == "secret")
        assert node.passes == passes


@pytest.mark.deep
@virtual_time
async def test_many_logins_of_one_user_cost_one_hash(clock: VirtualClock) -> None:
    node, stored = Node(clock), await Node(clock).passwords.hash("secret")
    assert all(await asyncio.gather(*(node.start("secret", stored) for _ in range(WAITING_MAX))))
    assert node.hashes == 1
    node.passwords.retain(lambda token_hash: token_hash == stored.hash)
    assert all(await asyncio.gather(*(node.start("secret", stored) for _ in range(3 * WAITING_MAX))))
    assert node.hashes == 1
    node.passwords.retain(lambda token_hash: False)
    assert await node.start("secret", stored) and node.hashes == 2


@virtual_time
async def test_a_wrong_password_takes_a_hash_even_if_it_is_cancelled_or_has_no_user(clock: VirtualClock) -> None:
    node = Node(clock)
    stored = await node.passwords.hash("secret")
    await node.start("secret", stored)
    started_at, guess = clock.now(), node.start("guess", stored)
    await clock.sleep(HASH_S / 10)
    guess.cancel()
    assert await node.start("secret", stored) and clock.now() - started_at == pytest.approx(HASH_S)
    assert await node.start("guess", None) is None and clock.now() - started_at == pytest.approx(2 * HASH_S)


@virtual_time
async def test_a_flood_of_logins_is_bounded_and_delays_another_user_by_one_hash(clock: VirtualClock) -> None:
    node, stored = Node(clock), await Node(clock).passwords.hash("secret")
    flood = [node.start("guess", None) for _ in range(WAITING_MAX + 2)]
    with pytest.raises(RequestFailed) as rejected:
        await flood.pop()
    assert is_overloaded(rejected.value.reply) and not any(each.done() for each in flood)
    started_at = clock.now()
    assert await node.start("secret", stored) and clock.now() - started_at == pytest.approx(2 * HASH_S)
    for each in flood:
        each.cancel()
    await asyncio.wait(flood)
    assert await asyncio.gather(node.start("guess", None), node.start("guess", None)) == [None, None]
    assert node.hashes < 10


@virtual_time
async def test_a_password_from_the_network_needs_tls(clock: VirtualClock, caplog: pytest.LogCaptureFixture) -> None:
    node, user = JsonNode(clock), {"name": "a", "password": "secret"}
    for path in ("user/add", "user/changepw"):
        assert "without TLS" in (await node.connect("192.0.2.1").post(f"/v3/auth/{path}", user)).json["message"]
    node.set_mode(ACCESS_ON)
    node.source.in_thread = None  # The password must not even be hashed.
    login = await node.connect("192.0.2.1").post("/v3/auth/authenticate", user)
    assert "authentication failed" in login.json["message"]
    assert "without TLS" in str([vars(record) for record in caplog.records])
