"""Gives the command and the application the same cluster and credentials, through the environment."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import click
from click.core import ParameterSource

from ostraka._core.routing.endpoints import TLS_FILES, _settings_from_env
from ostraka_cli.common.session import Session

type Variables = Mapping[str, str | None]
"""Environment variables, with None for one that must be unset."""


def given_options() -> set[str]:
    """Return the names of the options that are on the command line, before or after the name of the command."""
    given = set[str]()
    context: click.Context | None = click.get_current_context()
    while context is not None:
        names = [parameter.name for parameter in context.command.params if parameter.name]
        given.update(name for name in names if context.get_parameter_source(name) is ParameterSource.COMMANDLINE)
        context = context.parent
    return given


def variables_of(session: Session, given: set[str]) -> Variables:
    """Return the variables that stand for the given global options."""
    variables: dict[str, str | None] = {}
    if "endpoints" in given:
        variables["OSTRAKA_ENDPOINTS"] = ",".join(session.endpoints)
    if "timeout" in given:
        variables["OSTRAKA_TIMEOUT"] = f"{session.timeout:f}s"

    # The paths are absolute, because the application may change the current directory.
    for name, file in session.tls.items():
        if f"tls_{name}" in given:
            variables[f"OSTRAKA_{name.upper()}"] = str(file.absolute())
    token_file = session.token_file
    if token_file is not None:
        # A token that was passed by mistake must stay recognizable, so that no error message quotes it.
        variables["OSTRAKA_TOKEN_FILE"] = str(token_file.absolute() if os.path.exists(token_file) else token_file)
        variables["OSTRAKA_TOKEN"] = None
    return variables


@contextmanager
def exported(variables: Variables) -> Iterator[None]:
    """Set environment variables during the block."""
    previous = {name: os.environ.get(name) for name in variables}
    _set(variables)
    try:
        yield
    finally:
        _set(previous)


def reload(session: Session) -> None:
    """Read the global options again from the environment, which the application may have changed. Raises ValueError."""
    session.endpoints, options = _settings_from_env(None)
    session.timeout = options["timeout"]
    session.tls = {name: options[name] for name in TLS_FILES if name in options}
    session.token_file = None  # --token-file was exported, and would otherwise override the environment.


def _set(variables: Variables) -> None:
    for name, text in variables.items():
        if text is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = text
