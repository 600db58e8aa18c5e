"""The same calls in a cluster with 4 shards and with 40."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager

from bench.survey.catalog import CONSTANT, LINEAR, row
from bench.survey.side import VALUE, Side, fetch

PREFIX = b"shards/"
KEY = PREFIX + b"001/0"


def _split(side: Side, shards: int) -> None:
    """Give the cluster this many shards with five keys each, unless it has them."""
    existing = len(side.client.shards().shards)
    if existing >= shards:
        return
    for shard in range(existing, shards):
        side.client.split(b"%b%03d" % (PREFIX, shard))
    side.fill([(b"%b%03d/%d" % (PREFIX, shard, number), VALUE) for shard in range(shards) for number in range(5)])
    time.sleep(2)  # Leaders move after the splits.
    side.nodes.stopwatch.calibrate()


def _repeat(side: Side, shards: int, repetitions: int, call: Callable[[], object]) -> None:
    _split(side, shards)
    with side.reading():
        for _ in range(repetitions):
            call()


def _enter(side: Side, shards: int, repetitions: int, create: Callable[[], AbstractContextManager[object]]) -> None:
    def enter_and_exit() -> None:
        with create():
            pass

    _repeat(side, shards, repetitions, enter_and_exit)


@row(4, CONSTANT)
def idle_for_2_s(side: Side, shards: int) -> None:
    _split(side, shards)
    stopwatch = side.nodes.stopwatch
    stopwatch.pause(15)  # After many splits, the nodes are still moving leaders and dropping the parents' rows.
    idle_share = stopwatch.idle_share
    stopwatch.idle_share = 0  # This row measures what all others exclude.
    with side.reading():
        time.sleep(2)
    stopwatch.idle_share = idle_share


@row(4, LINEAR)
def metrics(side: Side, shards: int) -> None:
    _repeat(side, shards, 20, lambda: fetch(side.nodes.addresses("http")[0], "/metrics"))


@row(4, LINEAR)
def status_page(side: Side, shards: int) -> None:
    _repeat(side, shards, 10, lambda: fetch(side.nodes.addresses("http")[0], "/status.json"))


@row(4, CONSTANT)
def put(side: Side, shards: int) -> None:
    _repeat(side, shards, 100, lambda: side.put(KEY))


@row(4, LINEAR)
def position(side: Side, shards: int) -> None:
    _repeat(side, shards, 20, side.client.position)


@row(4, LINEAR)
def range_(side: Side, shards: int) -> None:
    _repeat(side, shards, 10, lambda: list(side.client.range(prefix=PREFIX)))


@row(4, CONSTANT)
def first_key(side: Side, shards: int) -> None:
    _repeat(side, shards, 30, lambda: list(side.client.range(prefix=PREFIX, limit=1)))


@row(4, LINEAR)
def count(side: Side, shards: int) -> None:
    _repeat(side, shards, 10, lambda: side.client.count(prefix=PREFIX))


@row(4, LINEAR)
def ls(side: Side, shards: int) -> None:
    _repeat(side, shards, 5, lambda: list(side.client.ls(PREFIX)))


@row(4, CONSTANT)
def watch_of_one_key(side: Side, shards: int) -> None:
    _enter(side, shards, 30, lambda: side.client.watch(KEY))


@row(4, LINEAR)
def cache(side: Side, shards: int) -> None:
    _enter(side, shards, 5, lambda: side.client.cache(prefix=PREFIX))


@row(4, CONSTANT)
def lease(side: Side, shards: int) -> None:
    _enter(side, shards, 20, lambda: side.client.lease(60))


@row(4, CONSTANT)
def lock(side: Side, shards: int) -> None:
    _enter(side, shards, 20, lambda: side.client.lock(KEY))


@row(4, LINEAR)
def status_command(side: Side, shards: int) -> None:
    _repeat(side, shards, 2, lambda: side.ostraka("status"))


@row(4, LINEAR)
def backup_command(side: Side, shards: int) -> None:
    _repeat(side, shards, 1, lambda: side.ostraka("backup", "create", side.file))
