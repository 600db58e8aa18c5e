"""Code shared by all commands: the global options, the client, and the mapping from errors to exit codes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from ostraka._routing.endpoints import LOCAL_ENDPOINTS, asks_for_tls, endpoints_of, with_scheme
from ostraka.cli import paths
from ostraka.cli.exits import Exit
from ostraka.cli.times import Seconds
from ostraka.parsing.addresses import several

if TYPE_CHECKING:
    from ostraka.aio import Client

T = TypeVar("T")
Command = TypeVar("Command", bound=Callable[..., object])


class Failure(click.ClickException):
    """An error that ends the command with a message and a specific exit code."""

    def __init__(self, message: str, code: Exit) -> None:
        super().__init__(message)
        self.code = code


def sdk_client(endpoints: list[str], timeout: float, **options: Any) -> Client:
    """Create an SDK client. The import is deferred because importing gRPC takes longer than most commands."""
    from ostraka.aio import Client

    return Client(endpoints, timeout=timeout, **options)


@dataclass
class Session:
    """Holds the global options of one invocation, and connects to the cluster."""

    endpoints: list[str] = field(default_factory=lambda: list(LOCAL_ENDPOINTS))
    timeout: float = 5.0
    json: bool = False
    tls: dict[str, Path] = field(default_factory=dict)
    """The client options `ca`, `cert` and `key`, if they were given."""
    connect: Callable[..., Client] = sdk_client

    def run(self, work: Callable[[Client], Awaitable[T]], **options: Any) -> T:
        """Create a client with `options`, run `work` with it and return the result. SDK errors become Failure."""
        import asyncio

        from ostraka.cli.interrupts import interrupted_once
        from ostraka.cli.unreachable import telling_unreachable
        from ostraka.errors import OstrakaError

        async def connected() -> T:
            try:
                client = self.connect(self.endpoints, self.timeout, **options, **self.tls)
            except ValueError as error:
                raise click.UsageError(str(error)) from error
            with interrupted_once(), telling_unreachable(self.endpoints, self.timeout):
                async with client:
                    return await work(client)

        try:
            return asyncio.run(connected())
        except OstrakaError as error:
            notes = getattr(error, "__notes__", [])
            raise Failure(": ".join([*notes, str(error)]), exit_code_of(error)) from error


def exit_code_of(error: Exception) -> Exit:
    """Return the exit code for an SDK error."""
    from ostraka.errors import AnswerLost, OutcomeUnknown, Retryable

    if isinstance(error, OutcomeUnknown | AnswerLost):
        return Exit.UNKNOWN
    return Exit.UNAVAILABLE if isinstance(error, Retryable) else Exit.REFUSED


def _remember(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    if value is not None and parameter.name is not None:
        setattr(context.ensure_object(Session), parameter.name, value)


def _file(context: click.Context, parameter: click.Parameter, value: Path | None) -> None:
    if value is not None and parameter.name is not None:
        context.ensure_object(Session).tls[parameter.name.removeprefix("tls_")] = value


def _addresses(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is None:
        return
    try:
        addresses = endpoints_of(value, None, None)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    _remember(context, parameter, with_scheme(addresses, asks_for_tls(several(value))))


_TLS = {
    "key": "Private key of the client certificate.",
    "cert": "Client certificate, for nodes that require one.",
    "ca": "Connect with TLS, and verify the nodes' certificates with the CA certificates in this file.",
}


def global_options(command: Command, *, environment: bool = False) -> Command:
    """Add the global options, whose values are stored in the Session.

    Both the top-level group and each command that uses a cluster have these options, so they can appear before or after
    the command name. Only the group reads environment variables. If a command read them too, a variable would override
    an option given before the command name.
    """
    for name, meaning in _TLS.items():
        command = click.option(
            f"--{name}",
            f"tls_{name}",  # Many commands already have an argument named `key`.
            type=paths.Path(path_type=Path),
            envvar=f"OSTRAKA_{name.upper()}" if environment else None,
            expose_value=False,
            callback=_file,
            hidden=not environment,
            help=f"{meaning} [env: OSTRAKA_{name.upper()}]",
        )(command)
    command = click.option(
        "--json", is_flag=True, default=None, expose_value=False, callback=_remember, help="Print the result as JSON."
    )(command)
    command = click.option(
        "--timeout",
        type=Seconds(min=0, min_open=True),
        metavar="SECONDS",
        envvar="OSTRAKA_TIMEOUT" if environment else None,
        expose_value=False,
        callback=_remember,
        help="Timeout for each request. [env: OSTRAKA_TIMEOUT; default: 5]",
    )(command)
    return click.option(
        "--endpoints",
        metavar="HOST:PORT,...",
        envvar="OSTRAKA_ENDPOINTS" if environment else None,
        expose_value=False,
        callback=_addresses,
        help=(
            "Addresses of nodes. One is enough, because the client discovers the others. Use "
            "ostrakas://HOST:PORT for TLS with the system's trusted CAs. [env: OSTRAKA_ENDPOINTS; default: "
            "127.0.0.1:7401 to 7403, the addresses of `ostraka dev`]"
        ),
    )(command)
