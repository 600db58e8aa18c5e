"""Random grants and changes of an access policy."""

from hashlib import sha256
from itertools import product
from random import Random
from typing import Any

from ostraka.v1.access_pb2 import READ, WRITE, PolicyChange
from ostraka_server.services.access.changes import Draft
from ostraka_server.services.access.pages import StoredPolicy
from ostraka_server.services.access.rights import Grant

BOUNDS = sorted(bytes(each) for length in range(3) for each in product(b"\0a\xff", repeat=length))
KEYS = sorted({*BOUNDS, *(bound + b"\0" for bound in BOUNDS)})
"""Any range between two bounds that is not empty contains one of these keys."""

NOW_MS = 1000
NAMES = ["a", "b\n", "<ü>", "\0"]


def hashed(name: object) -> bytes:
    return sha256(repr(name).encode()).digest()


def commit(stored: StoredPolicy, *changes: dict[str, Any], now_ms: int = NOW_MS) -> tuple[StoredPolicy, int]:
    """Return the next version, and the number of bytes that it writes."""
    draft = Draft(stored.policy, now_ms)
    draft.apply([PolicyChange(**change) for change in changes])
    changed = stored.changed_pages(draft)
    head = stored.next_head(draft, stored.policy.version + 1, changed)
    return stored.updated(head, changed), head.ByteSize() + sum(map(len, changed.values()))


def grants_of(*grants: Grant) -> list[Any]:
    return [each.to_message() for each in grants]


def random_change(random: Random) -> dict[str, Any]:
    name, other = random.choices(NAMES, k=2)
    role = {"name": name, "grants": grants_of(*(random_grant(random) for _ in range(random.randrange(3))))}
    lists = ("add_roles", "remove_roles", "add_certificates", "remove_certificates")
    edit = {"edit_user": {"name": name, **{each: random.sample(NAMES, random.randrange(2)) for each in lists}}}
    removals = [{"remove_role": name}, {"remove_user": name}, {"remove_token": hashed(name)[:8]}]
    token = {"add_token": {"user": name, "hash": hashed(other)}}
    return random.choice([*[{"grant": role}, {"revoke": role}, edit, token] * 2, *removals])


def random_grant(random: Random) -> Grant:
    start, end = sorted(random.sample(BOUNDS, 2))
    return Grant(random.choice((READ, WRITE)), start, b"" if random.random() < 0.15 else end)


def keys_of(*grants: Grant) -> set[tuple[int, bytes]]:
    return {(kind, key) for kind, start, end in grants for key in KEYS if start <= key and (not end or key < end)}
