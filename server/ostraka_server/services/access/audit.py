"""The audit log, which records denials, failed authentications, admin operations and writes to chosen prefixes.

Its logger is `ostraka.audit`. Except for writes, each source of records has its own quota per minute, so a flood from
one source neither fills the disk nor displaces the records of another. When the minute ends, one record per source
reports how many of its records were dropped.

No record contains a value or a token, and all text is shortened. The metrics count every event, but name no users,
because `/metrics` needs no credentials.
"""

import logging
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from ostraka._util.clock import Clock
from ostraka.v1.access_pb2 import LOCK, PRODUCE, READ, WRITE, Permission
from ostraka_server.base.logging_setup import Field, fields
from ostraka_server.routing.activity.records import Author, Write
from ostraka_server.services.access.rights import Need, recipe_of
from ostraka_server.services.access.text import operation_name

WINDOW_S: Final = 60.0
"""The period to which the quotas apply."""

DENIALS_MAX: Final = 100
"""The quota of one user's denials, and that of one host's failed authentications."""

DENIALS_PER_OPERATION_MAX: Final = 20
"""The part of `DENIALS_MAX` that one operation may use."""

ADMIN_PER_OPERATION_MAX: Final = 600
"""The quota of one user's admin operations of one kind."""

HOSTS_MAX: Final = 16
"""The number of hosts whose failed authentications have their own quota. All further hosts share one."""

TEXT_MAX: Final = 256
"""A longer name, key or description is cut off after this many characters."""

_OTHER_HOSTS: Final = "other hosts"

log = logging.getLogger("ostraka.audit")


class Kind(Enum):
    """The kinds of audit records. The value appears in the metrics, and in the report of dropped records."""

    DENIAL = "denial"
    AUTHENTICATION = "authentication"
    ADMIN = "admin"


@dataclass(slots=True)
class _Usage:
    """The records of one source in the current window."""

    written: Counter[str] = field(default_factory=Counter)
    """By operation."""
    total: int = 0
    dropped: int = 0


class AuditLog:
    """Writes the audit records of one node, and counts the events for its metrics.

    In every method, `peer` is the caller's network address and `operation` names an RPC, a command or an HTTP path.
    The operation must come from a fixed set. `enforced` is False if the request was allowed only because of mode
    `audit`. A call whose record is dropped formats nothing.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._usage: dict[Kind, dict[str, _Usage]] = {}
        self.denials: Counter[bool] = Counter()
        """The number of denials, by whether they were enforced."""
        self.failed_authentications: Counter[bool] = Counter()
        """The number of failed authentications, by whether they were enforced."""
        self.admin_operations = 0
        self.rate_limited = 0
        """The requests that were rejected by a user's limit. They are counted, but not logged."""
        self.dropped: Counter[Kind] = Counter()
        """The number of records that exceeded their quota and were not written."""

    def denied(self, user: str, peer: str, operation: str, need: Need | None, *, enforced: bool) -> None:
        """Record that a user lacks the permission `need`. None means that no client may make the request."""
        self.denials[enforced] += 1
        if self._admit(Kind.DENIAL, user, operation):
            event = "denied a request" if enforced else "would deny a request"
            _emit(logging.WARNING, event, user=user, peer=peer, operation=operation_name(operation), **_describe(need))

    def unauthenticated(self, peer: str, operation: str, why: str, *, enforced: bool, user: str = "") -> None:
        """Record that a caller has no valid credentials. `why` must not quote them.

        `user` is the user that the caller claims to be, if that is known, such as the owner of an expired token.
        """
        self.failed_authentications[enforced] += 1

        host = peer.rpartition(":")[0] or peer
        hosts = self._usage.get(Kind.AUTHENTICATION, ())
        source = host if host in hosts or len(hosts) < HOSTS_MAX else _OTHER_HOSTS
        if self._admit(Kind.AUTHENTICATION, source, operation):
            event = "authentication failed" if enforced else "authentication would fail"
            _emit(logging.WARNING, event, user=user or None, peer=peer, operation=operation_name(operation), why=why)

    def count_unauthenticated(self, requests: int, *, enforced: bool) -> None:
        """Count requests without valid credentials, and write no records for them."""
        self.failed_authentications[enforced] += requests

    def admin(self, user: str, peer: str, operation: str, detail: str = "") -> None:
        """Record that an admin operation was admitted. `detail` names what it affects, such as a user or a range.

        It is not recorded at its end, because a change of the policy may remove its own author, and may be committed
        although its RPC is cancelled or its node crashes.
        """
        self.admin_operations += 1
        if self._admit(Kind.ADMIN, user, operation):
            _emit(
                logging.INFO,
                "admin operation",
                user=user,
                peer=peer,
                operation=operation_name(operation),
                detail=detail or None,
            )

    def write(self, author: Author, write: Write) -> None:
        """Record a write to one of `access.audit_prefixes`. No quota applies, because the operator has chosen them."""
        values: dict[str, Field] = {"user": author.user or None, "peer": author.address, "operation": write.action}
        if write.is_single:
            values["key"] = _key(write.start)
        elif not write.ends_lease:
            values |= _range_fields(write.start, write.end)
        values |= _recipe_fields(Need(WRITE, write.start, write.end))
        if write.job is not None:
            values["job"] = write.job
        if write.deleted is not None:
            values["deleted"] = write.deleted
        _emit(logging.INFO, "write", **values, outcome="applied" if author.is_certain else "unknown")

    def report_dropped(self) -> None:
        """Log how many records each source has lost, and start a new window. Also call this when the node stops."""
        ended_window = self._usage
        self._usage = {}
        for kind, sources in ended_window.items():
            for source, used in sources.items():
                if used.dropped:
                    event = "dropped audit records"
                    _emit(logging.WARNING, event, kind=kind.value, source=source, count=used.dropped)

    def _admit(self, kind: Kind, source: str, operation: str) -> bool:
        """Count a record toward the quotas of its source, and return whether it may be written."""
        if not self._usage:  # The first record starts a window.
            self._clock.call_at(self._clock.now() + WINDOW_S, self.report_dropped)
        sources = self._usage.setdefault(kind, {})
        if source not in sources:
            sources[source] = _Usage()
        used = sources[source]

        if kind is Kind.ADMIN:
            is_admitted = used.written[operation] < ADMIN_PER_OPERATION_MAX
        else:
            is_admitted = used.total < DENIALS_MAX and used.written[operation] < DENIALS_PER_OPERATION_MAX
        if is_admitted:
            used.written[operation] += 1
            used.total += 1
        else:
            used.dropped += 1
            self.dropped[kind] += 1
        return is_admitted


def _describe(need: Need | None) -> dict[str, Field]:
    """Return the log fields of a permission and its range. An unbounded range has no `end`."""
    if need is None:
        return {"permission": None}
    described: dict[str, Field] = {"permission": Permission.Name(need.permission).lower()}
    if need.permission in (READ, WRITE, LOCK, PRODUCE):
        described |= _range_fields(need.start, need.end)
    return described | _recipe_fields(need)


def _range_fields(start: bytes, end: bytes | None) -> dict[str, Field]:
    return {"start": _key(start), "end": None if end is None else _key(end)}


def _recipe_fields(need: Need) -> dict[str, Field]:
    """Return a field such as `queue=NAME` if a range lies within the keys of one recipe."""
    recipe = recipe_of(need)
    return {} if recipe is None else {recipe.kind: _key(recipe.name)}


def _key(key: bytes) -> str:
    # A character has at most 4 bytes, so this decodes enough for `_emit` to notice that the key is too long.
    return key[: 4 * TEXT_MAX + 1].decode(errors="backslashreplace")


def _emit(level: int, event: str, **values: Field) -> None:
    """Write one record. Both log formats escape control characters in its fields."""
    for name, value in values.items():
        if isinstance(value, str) and len(value) > TEXT_MAX:
            values[name] = value[:TEXT_MAX] + "..."
    log.log(level, event, extra=fields(**values))
