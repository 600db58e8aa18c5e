"""Writes the files of new tokens."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from ostraka._protocol import tokens
from ostraka._util import presence
from ostraka._util.atomic_file import replacing
from ostraka_cli.common.output.files import is_stream


@contextmanager
def token_output(path: Path) -> Iterator[BinaryIO]:
    """Provide a file with mode 0600 that replaces `path`, which stays as it is if the block raises an exception."""
    try:
        if is_stream(path):
            raise click.UsageError("--output needs a regular file: omit it to print the token")
        if not _is_replaceable(path):
            raise click.UsageError(
                f"{path} exists and is not a token from this command, so it was not replaced: choose another name, or "
                "delete it first"
            )
        with replacing(Path(os.path.realpath(path)), 0o600) as file:
            yield file
    except OSError as error:
        raise click.ClickException(f"cannot write {path}: {error.strerror}") from error


def token_in(path: Path) -> str | None:
    """Return the token in a file, or None if the file is missing or empty. Raises ValueError for other contents."""
    return tokens.read(path) if presence.exists(path) and path.stat().st_size else None


def _is_replaceable(path: Path) -> bool:
    """Return whether a file is missing, empty, or has only a token for which the cluster can issue a successor."""
    try:
        token = token_in(path)
    except ValueError:
        return False
    return token is None or tokens.is_generated(token)
