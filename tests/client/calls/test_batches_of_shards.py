"""Where there are several shards: which batches wait for one another."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, cast

from ostraka._calls.batcher import CALLS_MAX, HELD_S, HELD_SHARE, _Queue
from ostraka._calls.caller import Caller
from ostraka.errors import ConnectionLost
from tests.client.virtual_time import VirtualClock, turns, virtual_time


class Divided:
    """As much of a caller as batches ask for. A key's shard is its first byte."""

    is_divided = True

    def check_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def shard_of(self, key: bytes) -> int:
        return key[0]


class Batches:
    """What was sent, in order. Each batch is answered when a test says so."""

    def __init__(self, clock: VirtualClock) -> None:
        self.sent: list[bytes] = []
        self._answers: dict[bytes, asyncio.Event] = {}
        self._queue: _Queue[bytes, bytes] = _Queue(
            self._send, cast(Caller, Divided()), clock, interrupted=ConnectionLost
        )
        self._calls: list[asyncio.Task[Any]] = []

    def ask(self, shard: bytes, calls: int = 1, timeout: float = 5.0) -> None:
        self._calls += [asyncio.create_task(self._queue.call(shard, shard, timeout)) for _ in range(calls)]

    def answer(self, shard: bytes) -> None:
        self._answers.pop(shard).set()

    async def _send(self, asked: Sequence[bytes], timeout: float) -> Sequence[bytes]:
        shard = asked[0]
        self.sent.append(shard)
        answered = self._answers[shard] = asyncio.Event()
        await answered.wait()
        return asked


@virtual_time
async def test_small_batches_leave_together_once_those_before_have_landed(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a")
    batches.ask(b"b")
    await turns()
    assert batches.sent == [b"a", b"b"], "what is asked in one turn leaves in one"
    batches.ask(b"c")
    batches.ask(b"d")
    await turns()
    batches.answer(b"a")
    await turns()
    assert batches.sent == [b"a", b"b"]
    batches.answer(b"b")
    await turns()
    assert batches.sent == [b"a", b"b", b"c", b"d"]
    batches.answer(b"c")
    batches.answer(b"d")
    await turns()


@virtual_time
async def test_a_full_batch_waits_for_no_other(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a", calls=CALLS_MAX // 2)
    await turns()
    batches.ask(b"b", calls=CALLS_MAX)
    batches.ask(b"a", calls=CALLS_MAX - 1)
    await turns()
    assert batches.sent == [b"a", b"b"]
    batches.answer(b"a")
    batches.answer(b"b")
    await turns()
    assert batches.sent == [b"a", b"b", b"a"]
    batches.answer(b"a")
    await turns()


@virtual_time
async def test_many_calls_do_not_wait_for_a_few(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a")
    await turns()
    batches.ask(b"b", calls=10)
    await turns()
    assert batches.sent == [b"a", b"b"]
    batches.answer(b"a")
    batches.answer(b"b")
    await turns()


@virtual_time
async def test_nobody_waits_for_long(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a")
    await turns()
    batches.ask(b"b")
    await clock.sleep(HELD_S / 2)
    assert batches.sent == [b"a"]
    await clock.sleep(HELD_S)
    assert batches.sent == [b"a", b"b"]
    batches.answer(b"a")
    batches.answer(b"b")
    await turns()


@virtual_time
async def test_a_shard_that_hangs_holds_up_no_other(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a")
    await clock.sleep(2 * HELD_S)
    for _ in range(3):
        batches.ask(b"b")
        await turns()
        batches.answer(b"b")
        await turns()
    assert batches.sent == [b"a", b"b", b"b", b"b"]
    batches.answer(b"a")
    await turns()


@virtual_time
async def test_a_call_with_little_time_is_held_for_a_share_of_it(clock: VirtualClock) -> None:
    batches = Batches(clock)
    batches.ask(b"a")
    await turns()
    batches.ask(b"b", timeout=HELD_S)
    await clock.sleep(2 * HELD_SHARE * HELD_S)
    assert batches.sent == [b"a", b"b"]
    batches.answer(b"a")
    batches.answer(b"b")
    await turns()


@virtual_time
async def test_where_all_batches_are_slow_they_wait_longer_but_not_where_half_are(clock):
    for takes_s, sent in (((HELD_S, HELD_S), b"a"), ((0.0, HELD_S), b"b")):
        batches = Batches(clock)
        for seconds in takes_s * 8:
            batches.ask(b"a")
            await turns()
            await clock.sleep(seconds)
            batches.answer(b"a")
            await turns()
        batches.ask(b"a")
        await turns()
        batches.ask(b"b")
        await clock.sleep(2 * HELD_S)
        assert batches.sent[-1] == sent
        for shard in (b"a", b"b"):
            batches.answer(shard)
            await turns()
