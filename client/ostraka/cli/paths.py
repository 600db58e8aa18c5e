"""Path parameter types that expand `~`, which shells leave unexpanded in `--file=~/x`."""

from __future__ import annotations

from typing import IO, Any

import click

from ostraka.parsing.paths import path


class Path(click.Path):
    """A `click.Path` that expands `~`, unless the literal path exists and contains one of the files in `holds`."""

    def __init__(self, *holds: str, **options: Any) -> None:
        super().__init__(**options)
        self._holds = holds

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(_meant(value, *self._holds), param, ctx)


class File(click.File):
    """A `click.File` that expands `~`. The name `-` means standard input or standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> IO[Any]:
        return super().convert(_meant(value), param, ctx)


def _meant(value: Any, *holds: str) -> Any:
    if not isinstance(value, str) or not value.strip():
        return value
    try:
        return str(path(value, *holds))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
