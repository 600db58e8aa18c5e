"""TLS and access control, each next to a cluster without it. The user has a token, and grants on 101 prefixes."""

from functools import partial

from bench.survey.catalog import LINEAR, Setting, row
from bench.survey.side import Side, take
from ostraka import Client

with_tls = partial(row, growth=LINEAR, baseline="no TLS", on=Setting.TLS)
with_access_control = partial(row, growth=LINEAR, baseline="no access control", on=Setting.ACCESS_CONTROL)


def _put_and_get(side: Side, count: int) -> None:
    with side.writing():
        for key in side.keys(count):
            side.put(key)
            side.client.get(key)


def _put_many_and_range(side: Side, count: int) -> None:
    with side.writing():
        side.fill(side.items(count))
        take(side.client.range(prefix=side.prefix), count)


def _watch(side: Side, count: int) -> None:
    with side.client.watch(prefix=side.prefix) as watch, side.writing():
        side.fill(side.items(count))
        take(watch, count)


def _connect_get_close(side: Side, count: int) -> None:
    with side.reading():
        for _ in range(count):
            with Client(side.nodes.endpoints, **side.nodes.client_options) as client:
                client.get(side.prefix)


@with_tls(30)
def tls_put_and_get(side: Side, count: int) -> None:
    _put_and_get(side, count)


@with_tls(2000)
def tls_put_many_and_range(side: Side, count: int) -> None:
    _put_many_and_range(side, count)


@with_tls(1000)
def tls_watch(side: Side, count: int) -> None:
    _watch(side, count)


@with_tls(3)
def tls_connect_get_close(side: Side, count: int) -> None:
    _connect_get_close(side, count)


@with_access_control(30)
def access_put_and_get(side: Side, count: int) -> None:
    _put_and_get(side, count)


@with_access_control(2000)
def access_put_many_and_range(side: Side, count: int) -> None:
    _put_many_and_range(side, count)


@with_access_control(1000)
def access_watch(side: Side, count: int) -> None:
    _watch(side, count)


@with_access_control(3)
def access_connect_get_close(side: Side, count: int) -> None:
    _connect_get_close(side, count)
