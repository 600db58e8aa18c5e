"""The fences of a command that writes: those of its --fence options, or else those that `ostraka lock` has passed on.

`ostraka lock` and `elect` append their lock to a variable in the environment of their job. It holds words of the form
NAME:TOKEN, whose names are percent-encoded.
"""

import os
import sys
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote, unquote

import click

from ostraka._util.parsing.numbers import UINT64_LIMIT
from ostraka_cli.common.parameters import stacked

VARIABLE: Final = "OSTRAKA_FENCES"

type Fences = list[tuple[bytes, int]] | None
"""The lock names and fencing tokens that a write is conditional on."""

_NO_FENCE: Final = "ostraka.no_fence"
_IS_INHERITED: Final = "ostraka.fences_are_inherited"


def passed_on(name: bytes, token: int) -> dict[str, str]:
    """Return the variable that fences the commands of a job by this lock, and by the locks of enclosing jobs."""
    words = [*os.environ.get(VARIABLE, "").split(), f"{quote(name)}:{token}"]
    return {VARIABLE: " ".join(words)}


def inherited() -> list[tuple[bytes, int]]:
    """Return the locks of the enclosing jobs. Raises BadParameter."""
    words = os.environ.get(VARIABLE, "").split()
    return [_parsed(unquote(word, sys.getfilesystemencoding(), "surrogateescape"), VARIABLE) for word in words]


def are_inherited() -> bool:
    """Return whether the running command has taken its fences from the environment."""
    context = click.get_current_context(silent=True)
    return context is not None and _IS_INHERITED in context.meta


def _parsed(text: str, source: str | None = None) -> tuple[bytes, int]:
    """Parse NAME:TOKEN into a lock name, which may contain colons, and a fencing token. Raises BadParameter."""
    name, _, token = text.rpartition(":")
    is_number = token.isascii() and token.isdigit() and len(token) <= len(str(UINT64_LIMIT))
    if not (name and is_number and 0 < int(token) < UINT64_LIMIT):
        raise click.BadParameter(f"expected NAME:TOKEN, such as backup:42; got {text!r:.100}", param_hint=source)
    return os.fsencode(name), int(token)


def _fences(context: click.Context, parameter: click.Parameter, texts: Sequence[str]) -> Fences:
    if context.meta[_NO_FENCE]:
        if texts:
            raise click.UsageError("give either --fence or --no-fence, not both")
        return None
    if texts:
        return list(map(_parsed, texts))

    fences = inherited()
    if fences:
        context.meta[_IS_INHERITED] = True
    return fences or None


fence_option = stacked(
    click.option(
        "--fence",
        multiple=True,
        callback=_fences,
        metavar="NAME:TOKEN",
        help="Write only if the lock NAME is held with this fencing token, and otherwise exit with code 4. Repeat the "
        "option for several locks. [default: the locks of an enclosing `ostraka lock` or `elect`]",
    ),
    click.option(
        "--no-fence",
        is_flag=True,
        is_eager=True,
        expose_value=False,
        callback=lambda context, parameter, is_set: context.meta.update({_NO_FENCE: is_set}),
        help="Write even if the lock of an enclosing `ostraka lock` or `elect` was lost.",
    ),
)
