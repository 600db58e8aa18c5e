"""Parses the location of a cluster from a client's arguments, from a URL, or from the environment.

An endpoint is written as "host:port", with an IPv6 address in brackets.
"""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self
from urllib.parse import parse_qsl

from ostraka._protocol import tokens
from ostraka._util.parsing.addresses import host_and_port, several, written
from ostraka._util.parsing.durations import duration
from ostraka._util.parsing.paths import path
from ostraka._util.parsing.text import check_unquoted
from ostraka._util.parsing.words import boolean

if TYPE_CHECKING:
    from ostraka._transport.tls import Tls

DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7401
"""The client port of the first node of a development cluster."""
LOCAL_ENDPOINTS: Final = tuple(f"{DEFAULT_HOST}:{DEFAULT_PORT + node}" for node in range(3))
"""The endpoints of the cluster that `ostraka dev` starts."""

DEFAULT_TIMEOUT_S: Final = 5.0

TLS_FILES: Final = ("ca", "cert", "key")
"""The client options that name TLS files. URLs and environment variables use the same names."""
BALANCERS: Final = ("round_robin", "random", "weighted", "least_loaded")
"""The names of the built-in balancing policies."""

_TOKEN_OPTIONS: Final = frozenset(("token", "token_file"))
_SECURE: Final = re.compile("(ostrakas|https|grpcs)://", re.IGNORECASE)
_URL: Final = re.compile(r"(?P<scheme>ostrakas?)://(?P<endpoints>[^/?#]*)/?(?:\?(?P<options>[^#]*))?", re.IGNORECASE)

type File = str | os.PathLike[str]


class Settings(NamedTuple):
    """The arguments for a client, as read from a URL or from the environment."""

    endpoints: list[str]
    options: dict[str, Any]
    """The keyword arguments for the client's constructor."""


class ClientFactories:
    """Provides the constructors `from_env` and `from_url` to the synchronous client and the asyncio client."""

    @classmethod
    def from_env(cls, *, timeout: float | timedelta | None = None, **options: Any) -> Self:
        """Create a client from the same environment variables that the `ostraka` command reads.

        OSTRAKA_ENDPOINTS lists the endpoints, and defaults to the local cluster of `ostraka dev`. OSTRAKA_TIMEOUT sets
        the timeout. OSTRAKA_CA, OSTRAKA_CERT and OSTRAKA_KEY name the TLS files. OSTRAKA_TOKEN_FILE names a file
        with the access token, or OSTRAKA_TOKEN contains the token. OSTRAKA_BALANCER, OSTRAKA_ZONE and
        OSTRAKA_STAY_IN_ZONE set the arguments with those names.

        Args:
            timeout: The default time limit of a call, in seconds. It overrides OSTRAKA_TIMEOUT.
            options: Other arguments of `Client`. They override the environment.

        Raises:
            ValueError: A variable or an argument is invalid.
        """
        settings = _settings_from_env(timeout)
        settings.options.update(balancing_from_env(options))
        if not options.keys() & _TOKEN_OPTIONS:
            settings.options.update(token_from_env())
        return cls._from_settings(settings, options)

    @classmethod
    def from_url(cls, url: str, *, timeout: float | timedelta | None = None, **options: Any) -> Self:
        """Create a client from a URL.

        Args:
            url: For example, "ostraka://db1:7401,db2:7401/?timeout=2", or with TLS
                "ostrakas://db1:7401/?ca=ca.crt&cert=me.crt&key=me.key". The option token_file names a file with the
                access token. The token itself cannot be part of a URL.
            timeout: The default time limit of a call, in seconds. It overrides the URL's timeout.
            options: Other arguments of `Client`. They override the URL's options.

        Raises:
            ValueError: The URL or an argument is invalid.
        """
        return cls._from_settings(_settings_from_url(url, timeout), options)

    @classmethod
    def _from_settings(cls, settings: Settings, options: dict[str, Any]) -> Self:
        make: Callable[..., Self] = cls
        if options.keys() & _TOKEN_OPTIONS:
            settings.options.pop("token_file", None)
        return make(settings.endpoints, **(settings.options | options))


def checked(endpoint: str) -> str:
    """Normalize an endpoint to host:port, removing any scheme and adding the default port. Raises ValueError."""
    try:
        host, port = host_and_port(_SECURE.sub("", endpoint.strip(), count=1), DEFAULT_PORT)
    except ValueError as error:
        raise ValueError(f"endpoint {error}") from None
    if port == 0:
        raise ValueError(f"endpoint {endpoint!r} is not of the form host:port: the port must be 1 or higher")
    return written(host, port)


def endpoints_of(endpoints: str | Iterable[str] | None, host: str | None, port: int | None) -> list[str]:
    """Return a client's endpoints from `endpoints`, from `host` and `port`, or else from the defaults.

    Raises ValueError if both forms are used, if the list is empty, or if an endpoint is invalid.
    """
    if endpoints is None:
        host = DEFAULT_HOST if host is None else host
        port = DEFAULT_PORT if port is None else port
        return [checked(written(host, port))]
    if host is not None or port is not None:
        raise ValueError("pass either endpoints or host= and port=, not both")
    texts = [endpoints] if isinstance(endpoints, str) else list(endpoints)
    given = [endpoint for text in texts for endpoint in several(text)]
    if not given:
        raise ValueError("no endpoints given: pass at least one")
    return [checked(endpoint) for endpoint in given]


def asks_for_tls(endpoints: Iterable[str]) -> bool:
    """Return whether any endpoint has a scheme that implies TLS."""
    return any(_SECURE.match(endpoint.strip()) for endpoint in endpoints)


def tls_of(endpoints: str | Iterable[str] | None, ca: File | None, cert: File | None, key: File | None) -> Tls | None:
    """Return the TLS settings, or None unless a TLS file or a scheme such as "ostrakas://" enables TLS.

    Raises ValueError if only one of `cert` and `key` is given.
    """
    texts = [endpoints] if isinstance(endpoints, str) else list(endpoints or ())
    if not (ca or cert or key or asks_for_tls(texts)):
        return None
    paths = [Path(file) if file else None for file in (ca, cert, key)]

    from ostraka._transport.tls import Tls  # Its package imports protobuf, which `ostraka --help` does not need.

    return Tls(*paths)


def _settings_from_env(timeout: float | timedelta | None) -> Settings:
    """Read the client settings from environment variables. Raises ValueError, which names the invalid variable."""
    with _parsing_variable("OSTRAKA_ENDPOINTS") as text:
        listed = text or ",".join(LOCAL_ENDPOINTS)
        endpoints = with_scheme(endpoints_of(listed, host=None, port=None), asks_for_tls(several(listed)))

    with _parsing_variable("OSTRAKA_TIMEOUT") as text:
        options: dict[str, Any] = {"timeout": _timeout(timeout, text or None)}

    for name in TLS_FILES:
        with _parsing_variable(f"OSTRAKA_{name.upper()}") as text:
            options |= _file_option(name, text)
    return Settings(endpoints, options)


@contextmanager
def _parsing_variable(variable: str) -> Iterator[str]:
    """Yield the text of an environment variable, or "" if it is unset. Add its name to a ValueError of the block."""
    try:
        yield os.environ.get(variable, "")
    except ValueError as error:
        raise ValueError(f"{variable}: {error}") from None


def balancing_from_env(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options `balancer`, `zone` and `stay_in_zone` that the environment sets, unless they are `given`.

    Raises ValueError, which names the invalid variable.
    """
    parsers: dict[str, Callable[[str], object]] = {"balancer": _balancer, "zone": _zone, "stay_in_zone": boolean}
    options: dict[str, Any] = {}
    for name, parse in parsers.items():
        with _parsing_variable(f"OSTRAKA_{name.upper()}") as text:
            if text.strip() and name not in given:
                options[name] = parse(text.strip())

    zone = options.get("zone") or given.get("zone")
    if options.get("stay_in_zone") and not zone:
        if "zone" not in given:
            raise ValueError("OSTRAKA_STAY_IN_ZONE needs the client's zone: also set OSTRAKA_ZONE")
        del options["stay_in_zone"]  # The program has asked for no zone.
    return options


def _zone(text: str) -> str:
    check_unquoted(text)
    return text


def _balancer(text: str) -> str:
    """Parse the name of a policy, such as "round_robin", "round-robin" or "RoundRobin". Raises ValueError."""
    check_unquoted(text)
    for name in BALANCERS:
        if name.replace("_", "") == re.sub(r"[-_\s]", "", text.lower()):
            return name
    raise ValueError(f"must be one of {', '.join(BALANCERS)}, not {text!r}")


def token_from_env() -> dict[str, Any]:
    """Return the client option `token` or `token_file`, if the environment sets one. Raises ValueError."""
    token = tokens.Secret(os.environ.get("OSTRAKA_TOKEN", ""))
    file = os.environ.get("OSTRAKA_TOKEN_FILE")
    if token and file:
        raise ValueError("both OSTRAKA_TOKEN and OSTRAKA_TOKEN_FILE are set: unset one of them")
    if token:
        return {"token": tokens.parse(token, "OSTRAKA_TOKEN")}
    try:
        return {"token_file": token_path(file)} if file else {}
    except ValueError as error:
        raise ValueError(f"OSTRAKA_TOKEN_FILE: {error}") from None


def token_path(text: str) -> Path:
    """Parse the path of a token file. Raises ValueError, which does not quote a token that was given instead."""
    return Path(text) if tokens.looks_like_token(text) else path(text)


def _settings_from_url(url: str, timeout: float | timedelta | None) -> Settings:
    """Parse the client settings in an `ostraka://` or `ostrakas://` URL. Raises ValueError if the URL is invalid."""
    match = _URL.fullmatch(url.strip())
    if match is None or "@" in match["endpoints"]:  # The message omits the URL, which may contain a password.
        raise ValueError("the URL is not of the form ostraka://host:port,host:port/?timeout=SECONDS")

    options = dict(parse_qsl(match["options"] or "", keep_blank_values=True))
    is_secure = match["scheme"].lower() == "ostrakas"
    known = ("timeout", "token_file", *(TLS_FILES if is_secure else ()))
    unknown = options.keys() - known
    if unknown:
        hint = "" if is_secure else ". The TLS options need ostrakas://"
        raise ValueError(f"the URL has an unknown option, {min(unknown)!r}; the options are: {', '.join(known)}{hint}")

    arguments: dict[str, Any] = {"timeout": _timeout(timeout, options.get("timeout"))}
    for name in (*TLS_FILES, "token_file"):
        arguments |= _file_option(name, options.get(name))
    endpoints = endpoints_of(match["endpoints"], host=None, port=None)
    return Settings(with_scheme(endpoints, is_secure), arguments)


def with_scheme(endpoints: list[str], is_secure: bool) -> list[str]:
    """Add the scheme that enables TLS to each endpoint, if `is_secure` is true."""
    return [f"ostrakas://{endpoint}" for endpoint in endpoints] if is_secure else endpoints


def _file_option(name: str, text: str | None) -> Mapping[str, Path]:
    return {name: path(text)} if text else {}


def _timeout(given: float | timedelta | None, text: str | None) -> float:
    if given is not None:
        return given.total_seconds() if isinstance(given, timedelta) else given
    return DEFAULT_TIMEOUT_S if text is None else duration(text).total_seconds()
