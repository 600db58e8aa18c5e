"""Renders the signatures and docstrings of the SDK as Markdown, for the API reference."""

import ast
import enum
import inspect
import re
import sys
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from functools import cache, cached_property
from importlib import import_module
from itertools import zip_longest
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from ostraka._util.public import defining_module
from ostraka.txn import Compare, Operation
from scripts.documents import sentence_per_line

_SECTION: Final = re.compile(r"^([A-Z]\w+):\n((?:(?:    .*)?\n)+)", re.MULTILINE)
"""A section of a docstring, such as `Args:`, and its indented text."""
_LISTS: Final = ("Args", "Attributes", "Raises", "Warns")

_SIGNATURE_WIDTH_MAX: Final = 80
_TOP_LEVEL: Final = 3
"""The pages group the objects under headings of level 2."""


class Options(NamedTuple):
    """What the description of a class or module includes."""

    members: bool = True
    constructor: bool = False


class _Attribute(NamedTuple):
    annotation: str = ""
    docstring: str = ""
    declaration: str = ""
    """The whole `type` statement of an alias."""


class _Source(str):
    """Source code, which a signature shows without quotes."""

    def __repr__(self) -> str:
        return str(self)


def describe(path: str, options: Options) -> str:
    """Return the reference of the object at a dotted path."""
    owner = resolve_name(path.rpartition(".")[0])
    if inspect.ismodule(owner):
        resolve_name(path)  # A submodule is an attribute of its package only after it has been imported.

    return "\n\n".join(filter(None, _paragraphs(path, owner, options, _TOP_LEVEL)))


def _paragraphs(path: str, owner: Any, options: Options, level: int) -> Iterator[str]:
    """Yield the heading, the signature and the docstring of a member of `owner`, and then those of its own members."""
    name = path.rpartition(".")[2]
    target: Any = getattr(owner, name, None)
    declaration, docstring = _declaration_and_docstring(owner, name)
    is_member = level > _TOP_LEVEL
    if is_member and not docstring and not _is_field(owner, name):
        return

    yield f"{'#' * level} {path}"
    if declaration:
        yield _code(declaration)
    yield _markdown(docstring)

    if options.constructor:
        yield _code(_signature("__init__", target))
        if inspect.isfunction(target.__init__):
            yield _markdown(target.__init__.__doc__ or "")

    if options.members and (inspect.isclass(target) or inspect.ismodule(target)):
        for member in _members(target):
            if not member.startswith("_"):
                yield from _paragraphs(f"{path}.{member}", target, Options(), level + 1)


def _declaration_and_docstring(owner: Any, name: str) -> tuple[str, str]:
    """Return the code that declares a member, and its docstring. Either can be empty."""
    target: Any = getattr(owner, name, None)
    if _is_exception(target):
        bases = ", ".join(base.__name__ for base in target.__bases__ if not base.__name__.startswith("_"))
        return f"class {name}({bases}): ...", target.__doc__ or ""
    if inspect.isclass(target) or inspect.ismodule(target):
        return "", target.__doc__ or ""
    if isinstance(target, property | cached_property):
        getter = target.fget if isinstance(target, property) else target.func
        result = get_annotations(getter, format=Format.STRING).get("return") if getter else None
        declaration = f"{name}: {result}" if result else ""
        return declaration, target.__doc__ or _attribute(owner, name).docstring
    if callable(target) and inspect.isroutine(inspect.unwrap(target)):
        return _signature(name, target), target.__doc__ or ""

    attribute = _attribute(owner, name)
    if inspect.ismodule(owner) and isinstance(target, str | int | float):
        return f"{name} = {target!r}", attribute.docstring
    declaration = f"{name}: {attribute.annotation}" if attribute.annotation else attribute.declaration
    return declaration, attribute.docstring


def _is_exception(target: object) -> bool:
    return inspect.isclass(target) and issubclass(target, BaseException)


def _is_field(owner: Any, name: str) -> bool:
    """Return whether a member is a field of a result, which is listed even without a docstring."""
    if inspect.isclass(owner) and issubclass(owner, Operation | Compare):
        return False  # These are requests, whose fields are internal or repeat the constructor.
    return name in getattr(owner, "_fields", ()) or name in getattr(owner, "__dataclass_fields__", ())


def _members(container: Any) -> list[str]:
    """Return the names that a module exports or defines, or the names of the attributes and methods of a class."""
    if inspect.ismodule(container):
        own = [name for name, each in vars(container).items() if getattr(each, "__module__", "") == container.__name__]
        return list(getattr(container, "__all__", dict.fromkeys([*own, *_own_attributes(container)])))

    return list(dict.fromkeys(name for scope in _scopes(container) for name in (*_own_attributes(scope), *vars(scope))))


def _scopes(container: Any) -> list[Any]:
    """Return a module, or a class and those of its base classes that belong to the SDK."""
    # An exception names its base class instead of repeating the inherited attributes.
    if inspect.ismodule(container) or _is_exception(container):
        return [container]
    return [each for each in container.__mro__ if each.__module__.partition(".")[0] == "ostraka"]


def _attribute(container: object, name: str) -> _Attribute:
    """Return an attribute, which a class may have inherited and a module may have imported."""
    declared = [_own_attributes(scope)[name] for scope in _scopes(container) if name in _own_attributes(scope)]
    if declared:
        return next((each for each in declared if each.docstring), declared[0])

    for statement in _statements(container.__name__) if inspect.ismodule(container) else ():
        match statement:
            case ast.ImportFrom(str(module), names) if any(each.name == name for each in names):
                return _attribute(import_module(module), name)
    return _Attribute()


@cache
def _own_attributes(scope: Any) -> dict[str, _Attribute]:
    """Return the attributes of a module or class. Python keeps their docstrings only in the source code."""
    if inspect.ismodule(scope):
        statements = _statements(scope.__name__)
    else:
        statements = _body(_statements(defining_module(scope)), scope.__name__)
        statements += _body(statements, "__init__")

    found: dict[str, _Attribute] = {}
    for statement, following in zip_longest(statements, statements[1:]):
        annotation = _annotation(statement)
        match statement, following:
            case ast.Assign([target]) | ast.AnnAssign(target), ast.Expr(ast.Constant(str(text))):
                found[ast.unparse(target).removeprefix("self.")] = _Attribute(annotation, text)
            case ast.TypeAlias(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                found[name] = _Attribute(docstring=text, declaration=ast.unparse(statement))
            case ast.AnnAssign(ast.Name(name)), _:
                found[name] = _Attribute(annotation)
    return found


def _annotation(statement: ast.stmt) -> str:
    """Return the type that an assignment declares, or "" if it declares none."""
    match statement:
        case ast.AnnAssign(annotation=ast.Name("Final")):
            return ""
        case ast.AnnAssign(annotation=annotation):
            return ast.unparse(annotation)
    return ""


@cache
def _statements(module: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(sys.modules[module])).body


def _body(statements: list[ast.stmt], name: str) -> list[ast.stmt]:
    definitions = (each for each in statements if isinstance(each, ast.ClassDef | ast.FunctionDef))
    return next((list(each.body) for each in definitions if each.name == name), [])


def _signature(name: str, function: Any) -> str:
    """Return the declaration of a function or constructor, with its public parameters."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [
        each.replace(annotation=_unquoted(each.annotation), default=_readable(each.default))
        for each in signature.parameters.values()
        if each.name != "self" and not each.name.startswith("_")
    ]
    result = signature.empty if inspect.isclass(function) else _unquoted(signature.return_annotation)
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    text = f"{keyword} {name}{signature.replace(parameters=parameters, return_annotation=result)}: ..."

    if parameters and len(text) > _SIGNATURE_WIDTH_MAX:
        text = re.sub(r"(?<=[(,]) ?(?=[*/]|\w+: )", "\n    ", text)
        head, _, tail = text.rpartition(")")
        text = f"{head},\n){tail}"
    return text


def _unquoted(annotation: object) -> object:
    return _Source(annotation) if isinstance(annotation, str) else annotation


def _readable(default: object) -> object:
    """Return a default value whose `repr` is valid Python, and is the same in every process."""
    if isinstance(default, enum.Enum):
        return _Source(f"{type(default).__name__}.{default.name}")
    if default is not inspect.Parameter.empty and "<" in repr(default):
        return _Source("...")
    return default


def _code(text: str) -> str:
    return f"```py\n{text}\n```"


def _markdown(docstring: str) -> str:
    return sentence_per_line(_SECTION.sub(_section, inspect.cleandoc(docstring) + "\n").strip())


def _section(found: re.Match[str]) -> str:
    title = found[1]
    text = textwrap.dedent(found[2]).strip()
    if title.startswith("Example"):
        text = _code(text)
    elif title in _LISTS:
        text = re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", text)
    return f"**{title}:**\n\n{text}\n\n"
