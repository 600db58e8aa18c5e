"""Requests generated from the `.proto` descriptors, so that a new field is exercised without a new test.

A *path* leads from a request to one field, such as `fenced.txn.compares.held`. `Generator.along` builds a plausible
request in which that field is set. The values come from small pools, so that requests meet each other's keys, leases
and locks, and most of them are executed instead of being rejected as malformed.
"""

from functools import cache

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

NESTING_MAX = 2
"""How often one message type may occur on a path."""

KEYS = (b"a", b"b", b"c", b"d")
ENDS = (b"e", b"\0")
VALUES = (b"", b"a", b"b", b"1", b"12")
ALWAYS_SET = frozenset(
    (
        "key",
        "name",
        "lease",
        "leases",
        "owner",
        "ttl_ms",
        "token",
        "fences",
        "commands",
        "put",
        "client",
        "run",
        "backup",
    )
)
"""Fields without which a request is usually malformed."""


def paths(descriptor, outer=()):
    """Yield every path that starts in a message of this type, as a tuple of field descriptors."""
    for field in descriptor.fields:
        path = (*outer, field)
        inner = field.message_type
        if inner is not None and sum(each.containing_type is inner for each in path) >= NESTING_MAX:
            continue
        yield path
        if inner is not None:
            yield from paths(inner, path)


def names(field):
    """Return the full name of a field, followed by those of the values of its enum."""
    enum = field.enum_type
    return [field.full_name, *(f"{enum.full_name}.{value.name}" for value in (enum.values if enum else ()))]


def names_in(message):
    """Return the full names of all fields and enum values that are set in a message, at any depth."""
    found = set()
    for field, value in message.ListFields():
        found.add(field.full_name)
        for each in value if field.is_repeated else (value,):
            if field.message_type is not None:
                found |= names_in(each)
            elif field.enum_type is not None:
                found.add(f"{field.enum_type.full_name}.{field.enum_type.values_by_number[each].name}")
    return found


@cache
def _alternatives_and_others(descriptor):
    """Return the `oneof` groups of a message type, and the fields that are in none of them."""
    choices = [each for each in descriptor.oneofs if not each.name.startswith("_")]  # Not `optional`.
    return choices, [field for field in descriptor.fields if field.containing_oneof not in choices]


class Generator:
    """Builds requests from a seeded random source. Tests update `revision` and `tokens` as the state changes."""

    def __init__(self, random):
        self._random = random
        self.revision = 1
        self.tokens = [1]
        self._count = 0
        """The length of the current request's lists of scalars. Parallel lists are malformed unless they are equal."""

    def along(self, path):
        """Return a request in which the last field of `path` is set."""
        request = GetMessageClass(path[0].containing_type)()
        self._count = self._random.choice((1, 2, 2, 3))
        self._fill(request, path, depth=0)
        return request

    def _fill(self, message, path, depth):
        message.SetInParent()
        choices, optional = _alternatives_and_others(message.DESCRIPTOR)
        oneofs = [each for each in choices if not (path and path[0].containing_oneof is each)]
        fields = [*path[:1], *(self._random.choice(each.fields if depth < 4 else each.fields[:1]) for each in oneofs)]
        fields += [field for field in optional if field not in fields and self._is_set(field, depth)]
        for field in fields:
            self._set(message, field, path[1:] if path[:1] == (field,) else (), depth)
        if message.DESCRIPTOR.name == "UpdateRequest" and message.lease:  # Only this combination is well-formed.
            message.expiry, message.ttl_ms = message.ATTACH, 0

    def _is_set(self, field, depth):
        if field.full_name == "ostraka.v1.LeasedPutRequest.ttl_ms":  # It is not allowed in a transaction.
            return self._random.random() < 0.3
        if field.full_name == "ostraka.v1.UpdateRequest.lease":
            return self._random.random() < 0.1
        if field.name == "reservation":  # It is optional in a transaction, and required in the other requests.
            return not field.has_presence or self._random.random() < 0.05
        if field.full_name == "ostraka.v1.RestoredLease.remaining_ms":
            return True
        if field.full_name == "ostraka.v1.ReleaseRequest.owner":  # It is not allowed in a release by force.
            return self._random.random() < 0.6
        if field.name in ALWAYS_SET or field.name in ("keys", "values"):
            return True
        if field.name in ("then", "compares"):
            return depth < 3 and self._random.random() < 0.8
        return depth < 6 and self._random.random() < 0.12

    def _set(self, message, field, path, depth):
        if field.message_type is not None:
            inner = getattr(message, field.name)
            self._fill(inner.add() if field.is_repeated else inner, path, depth + 1)
        elif field.is_repeated:
            getattr(message, field.name).extend(self._scalar(field) for _ in range(self._count))
        else:
            setattr(message, field.name, self._scalar(field))

    def _scalar(self, field):
        choice = self._random.choice
        if field.type == FieldDescriptor.TYPE_BYTES and field.name in ("value", "values"):
            return choice(VALUES)
        if field.type == FieldDescriptor.TYPE_BYTES:
            return choice(ENDS if field.name.endswith("end") else KEYS)
        if field.type == FieldDescriptor.TYPE_STRING:
            return "text"
        if field.type == FieldDescriptor.TYPE_BOOL:
            return True
        if field.type == FieldDescriptor.TYPE_ENUM:
            return choice(field.enum_type.values).number
        if field.name.endswith("_ms"):
            return choice((100, 1_000, 60_000))
        if field.name in ("token", "held"):
            return choice(self.tokens[-3:])
        if field.name.endswith(("revision", "since")):
            return max(1, self.revision - self._random.randrange(4))
        if field.name == "client":
            return self._random.randint(1, 20)
        return 1 if field.name in ("shard", "group") else self._random.randint(1, 3)
