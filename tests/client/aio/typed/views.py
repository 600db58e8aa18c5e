"""Typed clients that encode and decode values without a cluster."""

from ostraka import KeyValue, aio


def typed(kind, **options):
    return aio.Client().typed(kind, **options)


def read(view, data):
    return view.decode(KeyValue(b"users/ada", data, 1, 1, 1))
