"""A Griffe extension that shows the SDK's blocking classes as they are at run time, without importing them.

The blocking classes derive methods from the asyncio ones, which `ostraka._blocking.declarations` declares.
"""

import re
import textwrap

import griffe

_EXAMPLE = re.compile(r"^(Examples?):\n((?:(?:    .*)?\n)+)", flags=re.MULTILINE)
_NAMES = re.compile(r"^    [a-z_]+(, [a-z_]+)+:", flags=re.MULTILINE)


class Blocking(griffe.Extension):
    """Completes the blocking classes, and prepares all signatures and docstrings for display."""

    def on_package(self, *, pkg, **kwargs):
        """Rewrite the package once all its modules are loaded."""
        for blocking in (pkg["sync"], pkg["_blocking"]):
            for each in list(_walk(blocking)):
                if each.parent.is_class:
                    _use_declaration(pkg["_blocking.declarations"], each)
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


def _use_declaration(declarations, member):
    """Remove an assignment such as `get = blocking_method(aio.Client.get)`, which hides its inherited declaration."""
    module = declarations.members.get(member.module.name)
    declared = None if module is None else module.members.get(f"{member.parent.name}Methods")
    if declared is not None and member.name in declared.members:
        member.parent.del_member(member.name)
