"""A Griffe extension that shows the SDK's blocking classes as they are at run time, without importing them.

The blocking classes derive their methods and docstrings from the asyncio ones; see `ostraka._blocking.wrapping`.
"""

import copy
import re
import textwrap

import griffe

_EXAMPLE = re.compile(r"^(Examples?):\n((?:(?:    .*)?\n)+)", flags=re.MULTILINE)
_NAMES = re.compile(r"^    [a-z_]+(, [a-z_]+)+:", flags=re.MULTILINE)


class Blocking(griffe.Extension):
    """Completes the blocking classes, and prepares all signatures and docstrings for display."""

    def on_attribute_instance(self, *, node, attr, **kwargs):
        """Keep the decorators of a property, which Griffe treats as an attribute without any."""
        expressions = (griffe.get_expression(each, attr.parent) for each in getattr(node, "decorator_list", ()))
        attr.decorators = [griffe.Decorator(each, lineno=None, endlineno=None) for each in expressions]

    def on_package(self, *, pkg, **kwargs):
        """Rewrite the package once all its modules are loaded."""
        for blocking in (pkg["sync"], pkg["_blocking"]):
            for each in list(_walk(blocking)):
                _copy_documentation(each)
                if each.is_attribute and each.parent.is_class:
                    _derive_method(each)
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


def _original(twin, call):
    """Return the asyncio class or method that is the first argument of `call`."""
    found = twin.package
    for name in call.arguments[0].canonical_path.split(".")[1:]:
        found = found[name]
    return found.final_target if found.is_alias else found


def _blocking_docstring(original, twin):
    if (source := original.docstring) is None:
        return None
    text = re.sub(r"\bawait |\basync (?=with |for )", "", source.value)
    return griffe.Docstring(text, parent=twin, parser=source.parser, parser_options=source.parser_options)


def _derive_method(attribute):
    """Replace an assignment such as `get = blocking_method(aio.Client.get)` with the method that it creates."""
    call = attribute.value
    if not (
        isinstance(call, griffe.ExprCall) and call.arguments and isinstance(call.arguments[0], griffe.ExprAttribute)
    ):
        return
    original = _original(attribute, call)
    returns = original.returns
    if call.function.name == "_making":
        returns = call.arguments[1]
    elif call.function.name == "_iterating":
        returns = griffe.ExprName("Rows", attribute.parent)
    parameters = griffe.Parameters(*map(copy.copy, original.parameters))
    method = griffe.Function(attribute.name, parameters=parameters, returns=returns, lineno=attribute.lineno)
    attribute.parent.set_member(attribute.name, method)
    method.docstring = _blocking_docstring(original, method)


def _copy_documentation(twin):
    """Apply the decorators `documented_like` and `_made_like`."""
    for decorator in getattr(twin, "decorators", ()):
        if decorator.callable_path.endswith(".documented_like"):
            twin.docstring = _blocking_docstring(_original(twin, decorator.value), twin)
        elif decorator.callable_path.endswith("._made_like"):
            constructor = _original(twin, decorator.value)["__init__"]
            twin.parameters, twin.docstring = constructor.parameters, _blocking_docstring(constructor, twin)
