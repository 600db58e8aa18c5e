"""Code shared by all commands: the global options, the client, and the mapping from errors to exit codes."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
lazy import asyncio
lazy import logging

import click

from ostraka._core.routing.endpoints import (
    LOCAL_ENDPOINTS,
    asks_for_tls,
    balancing_from_env,
    endpoints_of,
    token_from_env,
    token_path,
    with_scheme,
)
from ostraka._util.parsing.addresses import several
from ostraka_cli.common import fences
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import write, write_json
from ostraka_cli.common.output.printer import Report, write_report
from ostraka_cli.common.parameters import PathType, Seconds, as_bad_parameter, as_usage_error
lazy from ostraka.aio import Client
lazy from ostraka.errors import AnswerLost, Fenced, OstrakaError, OutcomeUnknown, OutOfBounds, Retryable
lazy from ostraka_cli.common.interrupts import interrupted_once
lazy from ostraka_cli.common.unreachable import hint_if_unreachable


class Failure(click.ClickException):
    """An error that ends the command with a message and a specific exit code."""

    def __init__(self, message: str, code: Exit) -> None:
        super().__init__(message)
        self.code = code


def sdk_client(endpoints: list[str], timeout: float, **options: Any) -> Client:
    """Create an SDK client. Unlike the class itself, this function can be named without importing the SDK."""
    return Client(endpoints, timeout=timeout, **options)


type Connect = Callable[..., Client]


@dataclass
class Session:
    """Holds the global options of one invocation, and connects to the cluster."""

    endpoints: list[str] = field(default_factory=lambda: list(LOCAL_ENDPOINTS))
    timeout: float = 5.0
    json: bool = False
    tls: dict[str, Path] = field(default_factory=dict)
    """The client options `ca`, `cert` and `key`, if they were given."""
    connect: Connect = sdk_client
    token_file: Path | None = None
    """The value of --token-file, which overrides the environment."""
    owns_process: bool = False
    """Whether the process runs nothing but this command, which may then change the interpreter's settings."""

    def credentials(self) -> dict[str, Any]:
        """Return the client option `token` or `token_file`, if there is one. Raises ValueError."""
        return token_from_env() if self.token_file is None else {"token_file": self.token_file}

    def run[T](self, work: Callable[[Client], Awaitable[T]], *, reports_outages: bool = False, **options: Any) -> T:
        """Create a client with `options`, run `work` with it and return the result. SDK errors become Failure.

        If `work` reports outages itself, no hint about unreachable nodes is printed.
        """

        async def connected() -> T:
            with as_usage_error():
                chosen = balancing_from_env(options) | options
                client = self.connect(self.endpoints, self.timeout, **chosen, **self.tls, **self.credentials())
            hint = nullcontext() if reports_outages else hint_if_unreachable(self.endpoints, self.timeout)
            with interrupted_once(), hint:
                async with client:
                    return await work(client)

        logging.getLogger("ostraka").addHandler(logging.NullHandler())  # Suppress the SDK's duplicate warnings.
        try:
            return asyncio.run(connected())
        except OstrakaError as error:
            notes = getattr(error, "__notes__", [])
            message = ": ".join([*notes, str(error)])
            if isinstance(error, Fenced) and fences.are_inherited():
                message += "\nThe fence comes from `ostraka lock` or `elect`. To write without it, pass --no-fence."
            raise Failure(message, exit_code_of(error)) from error

    def print(self, document: object, text: str | Report) -> None:
        """Print a result: as the JSON `document` if --json was given, and otherwise as `text`.

        The text is a report, or one line that is always written in UTF-8, like the keys and values in it. To build only
        the form that is printed, pass a function that returns the document, and a generator of the report or its rows.
        """
        if self.json:
            write_json(document() if callable(document) else document)
        elif isinstance(text, str):
            write(f"{text}\n".encode())
        else:
            write_report(text)


def exit_code_of(error: Exception) -> Exit:
    """Return the exit code for an SDK error."""
    if isinstance(error, OutOfBounds):
        return Exit.CONDITION_FALSE
    if isinstance(error, OutcomeUnknown | AnswerLost):
        return Exit.UNKNOWN
    return Exit.UNAVAILABLE if isinstance(error, Retryable) else Exit.REFUSED


def _store_option(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    if value is not None and parameter.name is not None:
        setattr(context.ensure_object(Session), parameter.name, value)


def _store_tls_file(context: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    if value is not None and parameter.name is not None:
        context.ensure_object(Session).tls[parameter.name.removeprefix("tls_")] = value


def _store_token_file(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    with as_bad_parameter():
        if value == "":  # The likely cause is an unset shell variable.
            raise ValueError("the path must not be empty")
        _store_option(context, parameter, None if value is None else token_path(value))


def _store_endpoints(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is None:
        return
    with as_bad_parameter():
        addresses = endpoints_of(value, None, None)
    _store_option(context, parameter, with_scheme(addresses, asks_for_tls(several(value))))


_TLS_HELP = {
    "key": "Private key of the client certificate.",
    "cert": "Client certificate, for nodes that require one.",
    "ca": "Connect with TLS, and verify the nodes' certificates with the CA certificates in this file.",
}


def global_options[Command: Callable[..., object]](command: Command, *, environment: bool = False) -> Command:
    """Add the global options, whose values are stored in the Session.

    Both the top-level group and each command that uses a cluster have these options, so they can appear before or after
    the command name. Only the group reads environment variables. If a command read them too, a variable would override
    an option given before the command name. The group passes `environment`, which also shows the options for TLS and
    tokens in --help.
    """
    command = click.option(
        "--token-file",
        metavar="PATH",
        expose_value=False,
        callback=_store_token_file,
        hidden=not environment,
        help="File with an access token. [env: OSTRAKA_TOKEN_FILE, or the token itself in OSTRAKA_TOKEN]",
    )(command)
    for name, help_text in _TLS_HELP.items():
        command = click.option(
            f"--{name}",
            f"tls_{name}",  # Many commands already have an argument named `key`.
            type=PathType(path_type=Path),
            envvar=f"OSTRAKA_{name.upper()}" if environment else None,
            expose_value=False,
            callback=_store_tls_file,
            hidden=not environment,
            help=f"{help_text} [env: OSTRAKA_{name.upper()}]",
        )(command)
    command = click.option(
        "--json",
        is_flag=True,
        default=None,
        expose_value=False,
        callback=_store_option,
        help="Print the result as JSON.",
    )(command)
    command = click.option(
        "--timeout",
        type=Seconds(min=0, min_open=True),
        metavar="SECONDS",
        envvar="OSTRAKA_TIMEOUT" if environment else None,
        expose_value=False,
        callback=_store_option,
        help="Timeout for each request. [env: OSTRAKA_TIMEOUT; default: 5]",
    )(command)
    return click.option(
        "--endpoints",
        metavar="HOST:PORT,...",
        envvar="OSTRAKA_ENDPOINTS" if environment else None,
        expose_value=False,
        callback=_store_endpoints,
        help=(
            "Addresses of nodes. One is enough, because the client discovers the others. Use "
            "ostrakas://HOST:PORT for TLS with the system's trusted CAs. [env: OSTRAKA_ENDPOINTS; default: "
            "127.0.0.1:7401 to 7403, the addresses of `ostraka dev`]"
        ),
    )(command)


def pass_session[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add the global options to a command, and pass it the Session as its first argument."""
    return global_options(click.pass_obj(command))
