"""Compares the arguments of `role grant` and `role revoke` with a role's grants, to catch mistakes."""

from collections.abc import Iterable, Iterator

from ostraka._protocol.key_ranges import END_OF_KEYS, prefix_end
from ostraka.v1.access_pb2 import AccessGrant
from ostraka_cli.access.access_requests import Keys
from ostraka_cli.common.output.console import printable


def likely_mistake(keys: Keys, grants: Iterable[AccessGrant]) -> str | None:
    """Return an explanation if `keys` were probably meant to select a whole prefix, or else None."""
    key = keys["key"] if keys["end"] is None else None
    text = keys["prefix"] or key
    if text is not None and text.endswith(b"*"):
        return f"'*' is not a wildcard: use --prefix '{printable(text.rstrip(b'*'))}' to select all of those keys"
    if key and any(_is_for_prefix(grant, key) for grant in grants):
        return f"'{printable(key)}' is a single key: use --prefix '{printable(key)}' to select the whole prefix"
    return None


def overlaps(grant: AccessGrant, other: AccessGrant) -> bool:
    """Return whether two grants have the same permission on at least one key."""
    is_apart = _ends_by(grant, other.start) or _ends_by(other, grant.start)
    return grant.permission == other.permission and not is_apart


def remainder(grants: Iterable[AccessGrant], revoked: AccessGrant) -> Iterator[AccessGrant]:
    """Yield the parts of the grants that have the permission of `revoked`, and lie outside its keys."""
    for grant in grants:
        if overlaps(grant, revoked):
            if grant.start < revoked.start:
                yield AccessGrant(permission=grant.permission, start=grant.start, end=revoked.start)
            if revoked.end and not _ends_by(grant, revoked.end):
                yield AccessGrant(permission=grant.permission, start=revoked.end, end=grant.end)
        elif grant.permission == revoked.permission:
            yield grant


def _is_for_prefix(grant: AccessGrant, prefix: bytes) -> bool:
    """Return whether a grant covers exactly the keys with this prefix."""
    return grant.start == prefix and (grant.end or END_OF_KEYS) == prefix_end(prefix)


def _ends_by(grant: AccessGrant, key: bytes) -> bool:
    """Return whether all keys of a grant are below `key`. An empty end means that the grant is unbounded."""
    return bool(grant.end) and grant.end <= key
