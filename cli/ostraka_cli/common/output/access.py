"""Formats users, roles, grants and tokens. Names are escaped, so that they stay plain text on a terminal."""

from collections.abc import Iterable

from ostraka._protocol.key_ranges import END_OF_KEYS, next_key, prefix_end
from ostraka._protocol.tokens import ID_BYTES
from ostraka._util.unix_time import datetime_of
from ostraka.v1 import access_pb2 as pb
from ostraka_cli.common.formats.records import text_fields
from ostraka_cli.common.output import phrases
from ostraka_cli.common.output.console import printable
from ostraka_cli.common.output.messages import as_json


def shown(name: str) -> str:
    """Return a name as one line without control characters."""
    return printable(name.encode(errors="backslashreplace"))


def bare(name: str) -> str:
    """Return a name for use outside quotes. It is quoted if it could otherwise be mistaken for another name."""
    text = shown(name)
    is_ambiguous = text != text.strip() or text.startswith("'") or "," in text
    return f"'{text}'" if is_ambiguous else text


def listed(names: Iterable[str]) -> str:
    """Return names separated by commas, or "none"."""
    return ", ".join(map(bare, names)) or "none"


def mode_of(mode: pb.AccessMode.ValueType) -> str:
    """Return "off", "audit" or "on", or the number of a mode that only a later release knows."""
    return pb.AccessMode.Name(mode).removeprefix("ACCESS_").lower() if mode in pb.AccessMode.values() else str(mode)


def permission_of(grant: pb.AccessGrant) -> str:
    """Return the name of a grant's permission, as `ostraka role grant` accepts it."""
    number = grant.permission
    return pb.Permission.Name(number).lower() if number in pb.Permission.values() else str(number)


def scope_of(grant: pb.AccessGrant) -> str:
    """Describe the keys of a grant, such as "prefix 'orders/'"."""
    start, end = grant.start, grant.end
    if grant.permission in (pb.MONITOR, pb.BACKUP, pb.ADMIN):
        return "the cluster"
    if not (start or end):
        return "all keys"
    if end == next_key(start):
        return f"key '{printable(start)}'"
    if (end or END_OF_KEYS) == prefix_end(start):
        return f"prefix '{printable(start)}'"
    return f"keys from '{printable(start)}'" + (f" before '{printable(end)}'" if end else "")


def grant_lines(grants: Iterable[pb.AccessGrant]) -> list[str]:
    """Describe grants with one line for each range, such as "read,write on prefix 'orders/'"."""
    by_scope: dict[str, list[str]] = {}
    for grant in grants:
        by_scope.setdefault(scope_of(grant), []).append(permission_of(grant))
    return [f"{','.join(permissions)} on {scope}" for scope, permissions in by_scope.items()]


def grant_json(grant: pb.AccessGrant) -> dict[str, object]:
    """Convert a grant to JSON. An empty end means unbounded."""
    return {"permission": permission_of(grant), **text_fields(start=grant.start, end=grant.end)}


def limits_of(user: pb.User) -> str:
    """Describe a user's limits, or return "none"."""
    limits = user.limits
    units = (
        (limits.operations_per_s, "operations/s"),
        (limits.bytes_per_s, "bytes/s"),
        (limits.streams, "streams"),
        (limits.watches, "watches"),
    )
    return ", ".join(f"{number} {unit}" for number, unit in units if number) or "none"


def user_lines(user: pb.User, grants: Iterable[pb.AccessGrant]) -> list[str]:
    """Describe a user and its permissions."""
    lines = [
        f"user: {bare(user.name)}",
        f"roles: {listed(user.roles)}",
        f"certificates: {listed(user.certificates)}",
        f"tokens: {listed(map(token_id, user.tokens))}",
    ]
    if user.from_etcd:
        with_password = "with" if user.HasField("password") else "without"
        lines.append(f"created through etcd's API, {with_password} a password")
    lines.append(f"limits on each node: {limits_of(user)}")
    return lines + permission_lines(grants)


def permission_lines(grants: Iterable[pb.AccessGrant]) -> list[str]:
    """Describe grants under a heading."""
    lines = grant_lines(grants)
    return ["permissions:" if lines else "permissions: none", *(f"  {line}" for line in lines)]


def user_json(user: pb.User) -> dict[str, object]:
    """Convert a user to JSON."""
    document: dict[str, object] = {
        "name": user.name,
        "roles": list(user.roles),
        "certificates": list(user.certificates),
        "tokens": [token_json(token) for token in user.tokens],
        "limits": as_json(user.limits),
    }
    if user.from_etcd:
        document["from_etcd"] = True
        document["has_password"] = user.HasField("password")
    return document


def token_id(token: pb.Token) -> str:
    """Return the ID of a token, which is not secret."""
    return token.hash[:ID_BYTES].hex()


def token_json(token: pb.Token) -> dict[str, object]:
    """Convert the description of a token to JSON. `expires` is null if it never expires."""
    expires = time_of(token.expires_unix_ms) if token.expires_unix_ms else None
    return {"id": token_id(token), "label": token.label, "created": time_of(token.created_unix_ms), "expires": expires}


def time_of(unix_ms: int) -> str:
    """Format a time as in ISO 8601, in UTC."""
    return phrases.timestamp(datetime_of(unix_ms))
