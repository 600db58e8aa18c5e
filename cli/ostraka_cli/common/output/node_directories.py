"""Writes the directories that `ostraka certs` prepares for the servers, each of which becomes one /etc/ostraka.

The directories are the only record of the cluster: a later run learns its name and its other nodes from their
`node.toml` files. Each such file begins with a checksum, and is replaced only while that still matches.
"""

import secrets
import tomllib
from collections.abc import Mapping, Sequence
from hashlib import sha256
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from ostraka._util import presence
from ostraka._util.atomic_file import replacing

DEFAULT_CLUSTER: Final = "ostraka"
CONFIGURATION: Final = "node.toml"
TOKEN: Final = "admin.token"

_CLIENT_PORT: Final = 7401
_REPLICA_PORT: Final = 7501
_HTTP_PORT: Final = 9401

_HEADER: Final = "# `ostraka certs` updates this file until you edit it. Checksum: {checksum}\n"

_NODE: Final = """\
# `ostraka docs configuration` describes all settings. Append them with their full names, as below.
cluster = "{cluster}"
node = "{name}"
data_dir = "{data_dir}"
listen_client = "{listen}:{client_port}"
advertise_client = "{host}:{client_port}"
listen_replica = "{listen}:{replica_port}"
advertise_replica = "{host}:{replica_port}"
listen_http = "{listen}:{http_port}"
advertise_http = "{host}:{http_port}"
tls.ca = "/etc/ostraka/ca.crt"
tls.cert = "/etc/ostraka/{name}.crt"
tls.key = "/etc/ostraka/{name}.key"
tls.client_ca = "/etc/ostraka/client-ca.crt"
access.admin_token_file = "/etc/ostraka/admin.token"
members = [
{members}]
"""
"""The file has no table headers, so that any setting can be appended to it."""

_MEMBER: Final = '  {{ node = "{name}", replica_address = "{replica}", client_address = "{client}" }},\n'


class _Member(NamedTuple):
    """The advertised addresses of a node."""

    client: str
    replica: str

    @classmethod
    def at(cls, host: str, offset: int) -> _Member:
        """Return the addresses of a node whose ports are the default ones plus `offset`."""
        return cls(f"{host}:{_CLIENT_PORT + offset}", f"{host}:{_REPLICA_PORT + offset}")

    @property
    def host(self) -> str:
        return self.client.rpartition(":")[0]

    @property
    def offset(self) -> int:
        return int(self.client.rpartition(":")[2]) - _CLIENT_PORT


class NodeDirectories:
    """The directories of one cluster's nodes, which are next to its CAs."""

    def __init__(self, directory: Path, cluster: str | None) -> None:
        """Read the existing directories. Raises ValueError if one is unreadable, or belongs to another `cluster`."""
        self._directory = directory
        self._members: dict[str, _Member] = {}
        self.edited: list[str] = []
        """The nodes whose `node.toml` has been edited."""
        for file in sorted(directory.glob(f"*/{CONFIGURATION}")):
            text = file.read_text(encoding="utf-8")
            name = file.parent.name
            try:
                settings = tomllib.loads(text)
                found = settings["cluster"]
                self._members[name] = _Member(str(settings["advertise_client"]), str(settings["advertise_replica"]))
            except (tomllib.TOMLDecodeError, KeyError) as error:
                raise ValueError(
                    f"{file} must be valid TOML with cluster, advertise_client and advertise_replica ({error}); "
                    "correct it, or move its directory away"
                ) from None
            if cluster not in (None, found):
                raise ValueError(
                    f"{file} is for the cluster {found!r}, and not for {cluster!r}; use one directory for each cluster"
                )
            cluster = found
            if text != _with_header(text.partition("\n")[2]):
                self.edited.append(name)
        self.cluster = cluster or DEFAULT_CLUSTER

    @property
    def names(self) -> list[str]:
        """The nodes that have a directory."""
        return list(self._members)

    def sharing_host(self, name: str) -> list[str]:
        """Return the nodes on the same host, if they have made this node use other ports than the default ones."""
        own = self._members[name]
        if name in self.edited or not own.offset:
            return []
        return [node for node, other in self._members.items() if node != name and other.host == own.host]

    def write(self, nodes: Mapping[str, Sequence[str]]) -> None:
        """Add or renew the nodes with these hosts, whose certificates must exist, and update the others."""
        for name, hosts in nodes.items():
            if name not in self.edited:
                self._place(name, hosts)

        token = self._directory / TOKEN
        if not presence.exists(token):  # `ostraka token create` never replaces a file with a token of this form.
            _write(token, f"{secrets.token_hex(32)}\n".encode(), 0o600)

        for name in self._members:
            own = self._directory / name
            own.mkdir(mode=0o700, exist_ok=True)
            public = dict.fromkeys(("ca.crt", "client-ca.crt", f"{name}.crt"), 0o644)
            for file, mode in {f"{name}.key": 0o600, TOKEN: 0o600, **public}.items():
                if presence.exists(self._directory / file):  # An operator may have deleted the key of another node.
                    _write(own / file, (self._directory / file).read_bytes(), mode)
            if name not in self.edited:
                _write(own / CONFIGURATION, _with_header(self._configuration(name)).encode(), 0o644)

    def _place(self, name: str, hosts: Sequence[str]) -> None:
        """Give a node the first free ports on the first of its hosts, unless it has ports there already."""
        usable = [f"[{host}]" if ":" in host else host for host in hosts if "*" not in host] or [name]
        if name in self._members and self._members[name].host == usable[0]:
            return
        taken = {member.client for member in self._members.values()}
        candidates = (_Member.at(usable[0], offset) for offset in count())
        self._members[name] = next(member for member in candidates if member.client not in taken)

    def _configuration(self, name: str) -> str:
        own = self._members[name]
        members = sorted(self._members.items())
        return _NODE.format(
            members="".join(_MEMBER.format(name=node, **member._asdict()) for node, member in members),
            cluster=self.cluster,
            name=name,
            data_dir=f"/var/lib/ostraka-{name}" if own.offset else "/var/lib/ostraka",
            listen=_listen_host(own.host),
            host=own.host,
            client_port=_CLIENT_PORT + own.offset,
            replica_port=_REPLICA_PORT + own.offset,
            http_port=_HTTP_PORT + own.offset,
        )


def _listen_host(host: str) -> str:
    """Return the wildcard address of a host's family, or the host itself if only local clients can use it."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return host if host == "localhost" else "0.0.0.0"
    if address.is_loopback:
        return host
    return "0.0.0.0" if address.version == 4 else "[::]"


def _with_header(body: str) -> str:
    return _HEADER.format(checksum=sha256(body.encode()).hexdigest()[:16]) + body


def _write(file: Path, content: bytes, mode: int) -> None:
    if not presence.exists(file) or file.read_bytes() != content:
        with replacing(file, mode) as out:
            out.write(content)
