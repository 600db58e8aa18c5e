"""Loading, reading and updating caches."""

import time
from collections.abc import Callable
from typing import Any

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.orders import CODEC, Order, order
from bench.survey.side import Side


@row(2000, LINEAR, ETCD)
def load(side: Side, count: int) -> None:
    side.fill(side.items(count))
    with side.reading():
        if side.is_etcd:
            assert len({each.key: each.value for each in side.etcd.scan(side.prefix).kvs}) == count
        else:
            side.cleanup.enter_context(side.client.cache(prefix=side.prefix))


@row(1000, CONSTANT, "a dict")
def get(side: Side, count: int) -> None:
    items = side.items(count)
    side.fill(items)
    key, _ = items[0]
    cache = dict(items) if side.is_baseline else side.cleanup.enter_context(side.client.cache(prefix=side.prefix))
    with side.reading():
        for _ in range(100_000):
            cache.get(key)


@row(30, CONSTANT, "a plain cache")
def typed_get(side: Side, lines: int) -> None:
    orders = side.client.typed(Order, prefix=side.prefix)
    orders.put("1", order(lines))
    cache: Any = side.client.cache(prefix=side.prefix) if side.is_baseline else orders.cache()
    key = f"{side.name}/1" if side.is_baseline else "1"
    with cache, side.reading():
        for _ in range(3000):
            assert cache.get(key)


def _update(
    side: Side, count: int, *, is_typed: bool = False, then: Callable[[Any], object] = id, **options: Any
) -> None:
    """Time changes of one key in a cache of many. `then` is called with the cache after each change."""
    items = side.items(count, CODEC.dump_json(order()))
    side.fill(items)
    key, _ = items[0]
    orders = side.client.typed(Order, prefix=side.prefix)
    cache = orders.cache(**options) if is_typed else side.client.cache(prefix=side.prefix, **options)
    with cache:
        if "fallback_file" in options:
            time.sleep(1.5)  # The first save is not a part of an update.
        with side.writing():
            for lines in range(30):
                side.put(key, CODEC.dump_json(order(lines)))
                cache.sync()
                then(cache)


@row(2000, CONSTANT)
def update(side: Side, count: int) -> None:
    _update(side, count)


@row(2000, CONSTANT)
def typed_update(side: Side, count: int) -> None:
    _update(side, count, is_typed=True)


@row(2000, CONSTANT)
def update_with_fallback_file(side: Side, count: int) -> None:
    """The pauses leave time for several saves."""
    _update(side, count, then=lambda _: time.sleep(0.07), fallback_file=side.file)


@row(2000, CONSTANT)
def typed_update_then_len(side: Side, count: int) -> None:
    _update(side, count, is_typed=True, then=len)


@row(500, LINEAR)
def update_then_values(side: Side, count: int) -> None:
    _update(side, count, then=lambda cache: list(cache.values()))


@row(500, LINEAR)
def typed_update_then_values(side: Side, count: int) -> None:
    _update(side, count, is_typed=True, then=lambda cache: list(cache.values()))
