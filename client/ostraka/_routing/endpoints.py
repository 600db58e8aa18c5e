"""Where a client finds its cluster, as users write it: "host:port", with IPv6 addresses in brackets, as a URL, or in
the environment."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, TypeAlias
from urllib.parse import parse_qsl

from ostraka.parsing.addresses import host_and_port, several, written
from ostraka.parsing.durations import duration
from ostraka.parsing.paths import path
from ostraka.tls import Tls

DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7401
"""The client port of the first node of a development cluster."""
LOCAL_ENDPOINTS: Final = tuple(f"{DEFAULT_HOST}:{DEFAULT_PORT + node}" for node in range(3))
"""Of the cluster that `ostraka dev` starts."""

DEFAULT_TIMEOUT_S: Final = 5.0

FILES: Final = ("ca", "cert", "key")
"""Options of a client that name the files of its TLS; variables and URLs have them too."""

_SECURE: Final = re.compile("(ostrakas|https|grpcs)://", re.IGNORECASE)
_URL: Final = re.compile(r"(?P<scheme>ostrakas?)://(?P<endpoints>[^/?#]*)/?(?:\?(?P<options>[^#]*))?", re.IGNORECASE)

File: TypeAlias = str | os.PathLike[str]


class Place(NamedTuple):
    """A cluster, as a variable or URL names it."""

    endpoints: list[str]
    options: dict[str, Any]
    """Of a client of it."""


class Named:
    """A client's constructors from what names its cluster."""

    @classmethod
    def from_env(cls, *, timeout: float | None = None, **options: Any) -> Self:
        """A client of the cluster that the environment names, as for the command `ostraka`: OSTRAKA_ENDPOINTS, by
        default the nodes that `ostraka dev` starts on this machine, OSTRAKA_TIMEOUT, and for TLS OSTRAKA_CA,
        OSTRAKA_CERT and OSTRAKA_KEY. `timeout` and `options`, which are those of a client, override them. Raises
        ValueError where they make no sense."""
        return cls._at(place_in_environment(timeout), options)

    @classmethod
    def from_url(cls, url: str, *, timeout: float | None = None, **options: Any) -> Self:
        """A client of the cluster that a URL names: "ostraka://db1:7401,db2:7401/?timeout=2", or with TLS
        "ostrakas://db1:7401/?ca=ca.crt&cert=me.crt&key=me.key". `timeout` and `options`, which are those of a client,
        override the URL's. Raises ValueError for what is no such URL."""
        return cls._at(place_of_url(url, timeout), options)

    @classmethod
    def _at(cls, place: Place, options: dict[str, Any]) -> Self:
        make: Callable[..., Self] = cls
        return make(place.endpoints, **place.options | options)


def checked(endpoint: str) -> str:
    """The endpoint as host:port, without what a URL has beside them; the port may be left out. ValueError where it is
    none."""
    try:
        host, port = host_and_port(_SECURE.sub("", endpoint.strip(), count=1), DEFAULT_PORT)
    except ValueError as error:
        raise ValueError(f"endpoint {error}") from None
    if port == 0:
        raise ValueError(f"endpoint {endpoint!r} is not of the form host:port: ports count from 1")
    return written(host, port)


def endpoints_of(endpoints: str | Iterable[str] | None, host: str | None, port: int | None) -> list[str]:
    """The endpoints that a client is made with: given as such, or as host and port, or neither for the defaults.
    ValueError for both, for none at all, and for what is no endpoint."""
    if endpoints is None:
        name, number = DEFAULT_HOST if host is None else host, DEFAULT_PORT if port is None else port
        return [checked(written(name, number))]
    if host is not None or port is not None:
        raise ValueError("give either endpoints or host= and port=, not both")
    texts = [endpoints] if isinstance(endpoints, str) else list(endpoints)
    given = [endpoint for text in texts for endpoint in several(text)]
    if not given:
        raise ValueError("no endpoints given; one is enough")
    return [checked(endpoint) for endpoint in given]


def asks_for_tls(endpoints: Iterable[str]) -> bool:
    """Whether one has a scheme that says so."""
    return any(_SECURE.match(endpoint.strip()) for endpoint in endpoints)


def tls_of(endpoints: str | Iterable[str] | None, ca: File | None, cert: File | None, key: File | None) -> Tls | None:
    """What the client needs of TLS: it is asked for by a file, or by the scheme of an endpoint, "ostrakas://db1:7401".
    ValueError for half a pair."""
    texts = [endpoints] if isinstance(endpoints, str) else list(endpoints or ())
    if not (ca or cert or key or asks_for_tls(texts)):
        return None
    return Tls(*(Path(file) if file else None for file in (ca, cert, key)))


def place_in_environment(timeout: float | None) -> Place:
    """What OSTRAKA_ENDPOINTS, OSTRAKA_TIMEOUT and those for TLS say, as the command line reads them; a `timeout` that
    is given goes before its variable. ValueError where they make no sense."""
    variable = "OSTRAKA_ENDPOINTS"
    try:
        written = os.environ.get(variable) or ",".join(LOCAL_ENDPOINTS)
        endpoints = with_scheme(endpoints_of(written, None, None), asks_for_tls(several(written)))
        variable = "OSTRAKA_TIMEOUT"
        options: dict[str, Any] = {"timeout": _timeout(timeout, os.environ.get(variable) or None)}
        for name in FILES:
            variable = f"OSTRAKA_{name.upper()}"
            options |= _file(name, os.environ.get(variable))
        return Place(endpoints, options)
    except ValueError as error:
        raise ValueError(f"{variable}: {error}") from None


def place_of_url(url: str, timeout: float | None) -> Place:
    """What "ostraka://a:7401,b:7401/?timeout=2" says, or with TLS "ostrakas://a:7401/?ca=ca.crt"; a `timeout` that is
    given goes before the URL's. ValueError for what is no such URL."""
    match = _URL.fullmatch(url.strip())
    if match is None or "@" in match["endpoints"]:  # not repeated: it may hold a password
        raise ValueError("the URL is not of the form ostraka://host:port,host:port/?timeout=SECONDS")
    options = dict(parse_qsl(match["options"] or "", keep_blank_values=True))
    is_secure = match["scheme"].lower() == "ostrakas"
    known = ("timeout", *FILES) if is_secure else ("timeout",)
    if unknown := options.keys() - known:
        also = "" if is_secure else "; ostrakas:// has those of TLS"
        raise ValueError(f"the URL has an unknown option, {min(unknown)!r}; there is only {', '.join(known)}{also}")
    read: dict[str, Any] = {"timeout": _timeout(timeout, options.get("timeout"))}
    for name in FILES:
        read |= _file(name, options.get(name))
    return Place(with_scheme(endpoints_of(match["endpoints"], None, None), is_secure), read)


def with_scheme(endpoints: list[str], is_secure: bool) -> list[str]:
    """The endpoints as a client takes them that is to use TLS, or not."""
    return [f"ostrakas://{endpoint}" for endpoint in endpoints] if is_secure else endpoints


def _file(name: str, text: str | None) -> Mapping[str, Path]:
    return {name: path(text)} if text else {}


def _timeout(given: float | None, text: str | None) -> float:
    if given is not None:
        return given
    return DEFAULT_TIMEOUT_S if text is None else duration(text).total_seconds()
