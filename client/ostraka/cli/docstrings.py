"""Renders the signatures and docstrings of the installed SDK as Markdown, for the API reference of `ostraka docs`."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from itertools import pairwise
from typing import Any, Final

_SECTION: Final = re.compile(r"^([A-Z]\w+):\n((?:(?:    .*)?\n)+)", re.MULTILINE)
"""A section of a docstring, such as `Args:`, and its indented text."""
_LISTS: Final = ("Args", "Attributes", "Raises", "Warns")

_SIGNATURE_WIDTH_MAX: Final = 80


class _Source(str):
    """Source code, which a signature shows without quotes."""

    def __repr__(self) -> str:
        return str(self)


def describe(path: str, options: str) -> str:
    """Return the reference of the object at a dotted path. `options` is the text below its `:::` line in a page."""
    try:
        owner = _locate(path.rpartition(".")[0])
        if inspect.ismodule(owner):
            _locate(path)  # A submodule is an attribute of its package only after it has been imported.
    except ImportError as error:
        return f"### {path}\n\nThis description needs a package that is not installed: {error}"

    return "\n\n".join(filter(None, _paragraphs(path, owner, options, level=3)))


def _locate(path: str) -> object:
    parent, _, name = path.rpartition(".")
    found = getattr(_locate(parent), name, None) if parent else None
    return import_module(path) if found is None else found


def _paragraphs(path: str, owner: object, options: str, level: int) -> Iterator[str]:
    """Yield the heading, the signature and the docstring of a member of `owner`, and then those of its own members."""
    name = path.rpartition(".")[2]
    target: Any = getattr(owner, name, None)
    is_container = inspect.isclass(target) or inspect.ismodule(target)
    is_function = inspect.isroutine(getattr(target, "__wrapped__", target))
    has_docstring = is_container or is_function or isinstance(target, property)
    docstring = (target.__doc__ or "") if has_docstring else _attribute_docstring(owner, name)
    if not docstring and "show_if_no_docstring: true" not in options:
        return

    yield f"{'#' * level} {path}"
    if is_function and callable(target):
        yield _signature(name, target)
    elif isinstance(target, str | int | float):
        yield _code(f"{name} = {target!r}")
    yield _markdown(docstring)

    if inspect.isclass(target) and "merge_init_into_class: true" in options:
        yield _signature(name, target)
        if inspect.isfunction(target.__init__):
            yield _markdown(target.__init__.__doc__ or "")

    if is_container and not re.search(r"\bmembers: false", options):
        excluded = ["^_", *re.findall(r'"!(.*?)"', options)]
        for member in _members(target, options):
            if not any(re.search(pattern, member) for pattern in excluded):
                yield from _paragraphs(f"{path}.{member}", target, options, level + 1)


def _members(container: Any, options: str) -> list[str]:
    """Return the names that a module exports or defines, or the names of the attributes and methods of a class."""
    if inspect.ismodule(container):
        own = [name for name, each in vars(container).items() if getattr(each, "__module__", "") == container.__name__]
        return list(getattr(container, "__all__", own))

    scopes = [container] if "inherited_members: false" in options else _scopes(container)
    return list(dict.fromkeys(name for scope in scopes for name in (*_own_attributes(scope), *vars(scope))))


def _scopes(container: Any) -> list[Any]:
    """Return a module, or a class and those of its base classes that belong to the SDK."""
    if inspect.ismodule(container):
        return [container]
    return [each for each in container.__mro__ if each.__module__.partition(".")[0] == "ostraka"]


def _attribute_docstring(container: object, name: str) -> str:
    """Return the docstring of an attribute, which a class may have inherited and a module may have imported."""
    for scope in _scopes(container):
        if text := _own_attributes(scope).get(name):
            return text

    for statement in _statements(container.__name__) if inspect.ismodule(container) else ():
        match statement:
            case ast.ImportFrom(str(module), names) if any(each.name == name for each in names):
                return _attribute_docstring(import_module(module), name)
    return ""


@cache
def _own_attributes(scope: Any) -> dict[str, str]:
    """Return the docstrings of the attributes of a module or class. Python keeps them only in the source code."""
    if inspect.ismodule(scope):
        statements = _statements(scope.__name__)
    else:
        statements = _body(_statements(scope.__module__), scope.__name__)
        statements += _body(statements, "__init__")

    found = {}
    for pair in pairwise(statements):
        match pair:
            case ast.Assign([target]) | ast.AnnAssign(target), ast.Expr(ast.Constant(str(text))):
                found[ast.unparse(target).removeprefix("self.")] = text
    return found


@cache
def _statements(module: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(sys.modules[module])).body


def _body(statements: list[ast.stmt], name: str) -> list[ast.stmt]:
    definitions = (each for each in statements if isinstance(each, ast.ClassDef | ast.FunctionDef))
    return next((list(each.body) for each in definitions if each.name == name), [])


def _signature(name: str, function: Any) -> str:
    """Return a code block with the public parameters of a function or constructor."""
    signature = inspect.signature(function)
    parameters = [
        each.replace(annotation=_unquoted(each.annotation))
        for each in signature.parameters.values()
        if each.name != "self" and not each.name.startswith("_")
    ]
    result = signature.empty if inspect.isclass(function) else _unquoted(signature.return_annotation)
    keyword = "async " if inspect.iscoroutinefunction(function) else ""
    text = f"{keyword}{name}{signature.replace(parameters=parameters, return_annotation=result)}"
    text = re.sub(r"<[^,]* at 0x\w+>", "...", text)  # This default has no readable form.

    if len(text) > _SIGNATURE_WIDTH_MAX:
        text = re.sub(r"(?<=[(,]) ?(?=\*|\w+: )", "\n    ", text)
    return _code(text)


def _unquoted(annotation: object) -> object:
    return _Source(annotation) if isinstance(annotation, str) else annotation


def _code(text: str) -> str:
    return f"```python\n{text}\n```"


def _markdown(docstring: str) -> str:
    return _SECTION.sub(_section, inspect.cleandoc(docstring) + "\n").strip()


def _section(found: re.Match[str]) -> str:
    title = found[1]
    text = textwrap.dedent(found[2]).strip()
    if title.startswith("Example"):
        text = _code(text)
    elif title in _LISTS:
        text = re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", text)
    return f"**{title}:**\n\n{text}\n\n"
