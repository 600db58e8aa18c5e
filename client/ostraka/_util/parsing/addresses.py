"""Parses addresses such as `db1:7401` and `[::1]:7401`, their URL forms, and lists of addresses."""

import re
from typing import Final

from ostraka._util.parsing.text import check_unquoted

_SCHEMES: Final = ("ostraka", "http", "grpc", "tcp", "dns")
"""The URL schemes that are accepted and ignored, because they add nothing to the host and port."""

_ADDRESS: Final = re.compile(
    r"(?:(?P<scheme>[a-z][a-z0-9+.-]*):/{2,3})?"
    r"(?:\[(?P<ip>[0-9a-f]*:[0-9a-f]*:[0-9a-f:.]*(?:%\w+)?)\]|(?P<host>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?/?",
    re.IGNORECASE,
)


def host_and_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Parse an address into its host and port. An IPv6 host is returned without brackets.

    The port may be 0. It is required unless `default_port` is given. Raises ValueError if the address is invalid.
    """
    check_unquoted(text)
    match = _ADDRESS.fullmatch(text.strip())
    port = None if match is None else _port(match, default_port)
    if match is None or port is None:
        raise ValueError(
            f"{text!r} is not of the form host:port; write it like 127.0.0.1:7401, or like [::1]:7401 for IPv6"
        )
    if match["scheme"] is not None and match["scheme"].lower() not in _SCHEMES:
        raise ValueError(f"{text!r} has the unsupported scheme {match['scheme']}: write only host:port")
    return match["ip"] or match["host"], port


def _port(match: re.Match[str], default: int | None) -> int | None:
    """Return the port of a matched address, or None if it is missing or out of range, or if there is no host."""
    if match["port"] is not None:
        port = int(match["port"])
        return port if port <= 65535 else None

    is_only_a_port = match["host"] is not None and match["host"].isdecimal()
    return None if is_only_a_port else default


def written(host: str, port: int) -> str:
    """Format an address as `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def several(text: str) -> list[str]:
    """Split a list at commas, semicolons and whitespace, ignoring empty items."""
    return [part for part in re.split(r"[,;\s]+", text) if part]
