"""Parses paths that no shell has expanded.

A shell expands `~` and `$HOME` and removes quotes, but environment files, TOML and `--data-dir=~/x` do not. Using such
a path literally would create a directory named `~` in the working directory. However, if that directory already
contains data, the literal path is used, so that the data is still found.
"""

import os
import re
from pathlib import Path

from ostraka._util import presence
from ostraka._util.parsing.text import check_unquoted


def path(text: str, *holds: str) -> Path:
    """Return the path that `text` refers to, with `~` expanded.

    The path is used literally if it exists and, if `holds` is given, contains one of those files. Otherwise, raises
    ValueError if it contains quotes, an unexpanded variable or the home directory of an unknown user.
    """
    # `Path` would drop the "./" with which a user asks for a literal ~.
    literal = Path(text).absolute() if text.startswith("./~") else Path(text)
    if literal_reason(literal) is None and text == text.strip():
        return literal
    markers = holds or (".",)  # Without any names, the path itself must exist.
    if any(presence.exists(literal / name) for name in markers):
        return literal

    check_unquoted(text.strip())
    plain = re.sub("^file://(localhost)?(?=/)", "", text.strip())

    # A $ is accepted if the path exists up to the end of the component that contains it.
    variable = re.search(r"\$(\w+|\{.*?\})[^/]*", plain)
    if variable and not os.path.exists(plain[: variable.end()]):
        raise ValueError(f"{plain!r}: the variable ${variable[1]} is not expanded here: write the full path")

    expanded = os.path.expanduser(plain)
    if expanded.startswith("~"):
        raise ValueError(
            f"{plain!r}: cannot find that user's home directory: write the full path, or ./{plain} for a literal ~"
        )
    return Path(expanded)


def literal_reason(path: Path) -> str | None:
    """Explain why `path` looks as if it should have been expanded, or return None for an ordinary path."""
    text = str(path)
    if text.startswith("~"):
        return "~ usually stands for a home directory"
    if re.match("file:/", text):
        return "it looks like a URL"
    if re.search(r"\$(\w+|\{)", text):
        return "$ usually starts a variable"
    try:
        check_unquoted(text)
    except ValueError:
        return "it is enclosed in quotes"
    return "it starts or ends with whitespace" if text != text.strip() else None
