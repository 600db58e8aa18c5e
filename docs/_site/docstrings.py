"""A Griffe extension that prepares the signatures and docstrings of the SDK for display."""

import re
import textwrap

import griffe

_EXAMPLE = re.compile(r"^(Examples?):\n((?:(?:    .*)?\n)+)", flags=re.MULTILINE)
_NAMES = re.compile(r"^    [a-z_]+(, [a-z_]+)+:", flags=re.MULTILINE)


class Display(griffe.Extension):
    """Hides private parameters, and formats examples and lists of parameters."""

    def on_package(self, *, pkg, **kwargs):
        """Rewrite the package once all its modules are loaded."""
        for each in _walk(pkg):
            if each.is_function:  # Parameters such as `_clock` exist only for the tests.
                each.parameters = griffe.Parameters(*(one for one in each.parameters if not one.name.startswith("_")))
            if each.docstring:
                # Griffe takes the text after a space for a type, so "start, end:" needs a non-breaking space.
                text = _NAMES.sub(lambda names: names[0].replace(", ", ",\N{NO-BREAK SPACE}"), each.docstring.value)
                each.docstring.value = _EXAMPLE.sub(_fenced, text + "\n").rstrip()
                vars(each.docstring).pop("parsed", None)


def _walk(parent):
    for member in parent.members.values():
        if not member.is_alias:
            yield member
            yield from _walk(member)


def _fenced(example):
    code = f"```python\n{textwrap.dedent(example[2]).strip()}\n```"
    return f"{example[1]}:\n\n{code}\n\n"
