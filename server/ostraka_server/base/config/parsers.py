"""Parsers for structured settings: addresses, names, paths, keys and members. Each raises ValueError."""

import re
import tomllib
from contextlib import suppress
from dataclasses import dataclass, fields
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple, Self, TypeGuard

from ostraka._util.parsing import addresses, paths
from ostraka._util.parsing.text import check_unquoted
from ostraka_server.base.config.settings import nearest

REPLICA_PORT = 7501
"""The default port for replication traffic."""


class Address(NamedTuple):
    """A host name or IP address, and a port. Port 0 selects any free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, raw: object) -> Self:
        """Parse `host:port`, with brackets around an IPv6 address. Raises ValueError."""
        return cls(*addresses.host_and_port(str(raw)))

    def __str__(self) -> str:
        return addresses.written(*self)

    def overlaps(self, other: Address) -> bool:
        """Return whether a process cannot listen on both addresses, as far as that is known without resolving names."""
        selects_free_port = self.port == 0
        if selects_free_port or self.port != other.port:
            return False

        hosts = {"127.0.0.1" if host == "localhost" else host for host in (self.host, other.host)}
        if len(hosts) == 1:
            return True
        are_ipv4 = all(host.replace(".", "").isdecimal() for host in hosts)
        return are_ipv4 and "0.0.0.0" in hosts


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster and its advertised addresses."""

    node: str
    replica_address: Address
    client_address: Address


def parse_name(raw: object) -> str:
    # Names are used in metric labels, file names and log lines.
    name = raw.strip() if isinstance(raw, str) else ""
    check_unquoted(name)
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        raise ValueError(
            f"{raw!r} is not a valid name: use 1 to 63 ASCII letters, digits, dots, underscores or hyphens, "
            "starting with a letter or digit"
        )
    return name


def is_name(text: str) -> bool:
    """Return whether `text` is a valid name of a cluster, a node or a zone."""
    try:
        return parse_name(text) == text
    except ValueError:
        return False


def parse_zone(raw: object) -> str:
    return "" if raw == "" else parse_name(raw)


def parse_version(raw: object) -> str:
    # Clients parse it as a semantic version, which has no leading zeros, or convert each part to an integer.
    version = raw.strip() if isinstance(raw, str) else ""
    check_unquoted(version)
    number = "(0|[1-9][0-9]{0,8})"
    if not re.fullmatch(rf"{number}\.{number}\.{number}", version):
        raise ValueError(f"{raw!r} is not a valid version: use three numbers without leading zeros, such as 3.5.24")
    return version


def parse_directory(raw: object) -> Path:
    if not isinstance(raw, str) or not raw.strip():
        raise ValueError(f"expected the path of a directory, got {raw!r}")
    # A directory that already has a node's identity is used literally, even if its name looks like a quoting mistake.
    return paths.path(raw, "identity.json")


def parse_file(raw: object) -> Path | None:
    if not isinstance(raw, str):
        raise ValueError(f"expected the path of a file, got {raw!r}")
    return paths.path(raw) if raw.strip() else None


def parse_address_or_off(raw: object) -> Address | None:
    if raw is False or (isinstance(raw, str) and raw.strip().lower() == "off"):
        return None
    return Address.parse(raw)


def parse_address_or_empty(raw: object) -> Address | None:
    return None if raw == "" else Address.parse(raw)


def is_loopback(host: str) -> bool:
    """Return whether `host` is a literal loopback IP address."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False  # A host name can later resolve to another address.


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all interfaces, so that it can be listened on but not connected to."""
    return host in ("0.0.0.0", "::")


def parse_keys(raw: object) -> tuple[bytes, ...]:
    """Parse a list of keys. A flag or a variable may also contain it in the syntax of the file."""
    if isinstance(raw, str) and raw.lstrip().startswith("["):
        with suppress(tomllib.TOMLDecodeError, RecursionError):  # A key can begin with a bracket.
            listed = tomllib.loads(f"keys = {raw}")["keys"]
            if _is_list_of_strings(listed):
                raw = listed

    texts = addresses.several(raw) if isinstance(raw, str) else raw
    if not _is_list_of_strings(texts) or "" in texts:
        raise ValueError(f"expected KEY,... or a list of non-empty strings, got {raw!r}")
    return tuple(sorted({text.encode() for text in texts}))


def parse_name_patterns(raw: object) -> tuple[str, ...]:
    """Parse a list of names in certificates, which may contain `*`. A common name may also contain spaces."""
    texts = [text for text in raw.split(",") if text.strip()] if isinstance(raw, str) else raw
    if not _is_list_of_strings(texts):
        raise ValueError(f"expected NAME,... or a list of strings, got {raw!r}")
    for text in texts:
        check_unquoted(text.strip())
        if not text.strip(" *."):
            raise ValueError(f"{text!r} does not restrict the names: use a name, or a pattern such as *.db.example.com")
    return tuple(text.strip() for text in texts)


def parse_hosts(raw: object) -> tuple[str, ...]:
    """Parse a list of host names, and convert them to lowercase."""
    texts = addresses.several(raw) if isinstance(raw, str) else raw
    if not _is_list_of_strings(texts):
        raise ValueError(f"expected NAME,... or a list of strings, got {raw!r}")

    for text in texts:
        if not re.fullmatch(r"[A-Za-z0-9._-]+", text):
            raise ValueError(f"{text!r} is not a host name: write it like ops.example.com, without a scheme or port")
    return tuple(text.lower() for text in texts)


def parse_join(raw: object) -> tuple[Address, ...]:
    """Parse a list of replica addresses whose ports are optional. An empty list is the same as no setting."""
    texts = [raw] if isinstance(raw, str) else raw
    if not _is_list_of_strings(texts):
        raise ValueError(f"expected HOST:PORT,... or a list of such strings, got {raw!r}")

    found = []
    for text in addresses.several(",".join(texts)):
        if "=" in text:
            raise ValueError(f"{text!r} has the form of members: write only the replica address, such as db1:7501")
        address = Address(*addresses.host_and_port(text, REPLICA_PORT))
        if address.port == 0 or is_wildcard(address.host):
            raise ValueError(f"cannot connect to {text!r}: use the advertise_replica address of a running node")
        found.append(address)
    return tuple(dict.fromkeys(found))


def parse_members(raw: object) -> tuple[Member, ...]:
    """Parse the members, which are tables or have the form NODE=REPLICA_ADDRESS/CLIENT_ADDRESS."""
    if _is_list_of_strings(raw):
        raw = ",".join(raw)
    tables = _member_tables(raw) if isinstance(raw, str) else raw
    if not isinstance(tables, list) or not tables:
        raise ValueError("expected one [[members]] table for each node, or NODE=REPLICA_ADDRESS/CLIENT_ADDRESS,...")
    return tuple(_parse_member(table) for table in tables)


def _is_list_of_strings(raw: object) -> TypeGuard[list[str]]:
    return isinstance(raw, list) and all(isinstance(item, str) for item in raw)


def _member_tables(text: str) -> list[dict[str, str]]:
    """Convert the text form to tables. A table may lack keys, which `_parse_member` then reports."""
    check_unquoted(text.strip())
    without_spaces = re.sub(r"\s*([=/])\s*", r"\1", text)
    without_schemes = re.sub(r"(?<=[=/])[a-z]+://", "", without_spaces, flags=re.IGNORECASE)

    tables = []
    for member in addresses.several(without_schemes):
        if member.count("=") > 1:
            raise ValueError(f"{member!r} names more than one node: separate the members with commas")
        values = re.split("[=/]", member.rstrip("/"))
        tables.append(dict(zip(("node", "replica_address", "client_address"), values, strict=False)))
    return tables


def _parse_member(table: object) -> Member:
    names = [field.name for field in fields(Member)]
    if not isinstance(table, dict):
        raise ValueError(f"a member must be a table with the keys {', '.join(names)}; got {table!r}")
    for name in table:
        if name not in names:
            raise ValueError(f"unknown member key {name}{nearest(name, names)}")
    missing = [name for name in names if name not in table]
    if missing:
        raise ValueError(f"member {table.get('node', '')!r} is missing {', '.join(missing)}")

    replica = Address.parse(table["replica_address"])
    client = Address.parse(table["client_address"])
    return Member(parse_name(table["node"]), replica, client)
