"""The permissions that the calls of `ostraka.v1.Queue` need. The node executes their commands on the user's behalf."""

from __future__ import annotations

from collections.abc import Sequence

from ostraka._shared.recipe_keys import QUEUES, escaped
from ostraka.v1.access_pb2 import PRODUCE, READ, WRITE
from ostraka_server.access.rights import Need, Rights


def to_consume(queue: bytes) -> Sequence[Need]:
    """Return what a worker needs. It is the same as if it changed the queue's keys itself."""
    prefix = QUEUES + escaped(queue)
    return [Need(permission, prefix + b"/", prefix + b"0") for permission in (READ, WRITE)]  # "0" follows "/".


def to_produce(queue: bytes, rights: Rights) -> Sequence[Need]:
    """Return what a user with these rights needs to add a job. A worker may also produce."""
    needs = to_consume(queue)
    return needs if all(map(rights.allows, needs)) else [needs[0]._replace(permission=PRODUCE)]
