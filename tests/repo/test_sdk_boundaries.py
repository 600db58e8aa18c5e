"""The SDK's public modules declare their names, and the packages that are built on it keep out of its private state."""

import ast
import importlib
import pkgutil
import typing
from functools import partial

import pydantic
import pytest

import ostraka
from tests.compatibility import modules, sdk
from tests.repo import sources

OUTSIDE_THE_CORE = (
    "client/ostraka/_aio/access.py",
    "client/ostraka/_aio/queue",
    "client/ostraka/_aio/recipes",
    "client/ostraka/_aio/typed",
    "cli/ostraka_cli",
    "client/ostraka/backup",
    "client/ostraka/checking",
    "client/ostraka/integrations",
    "client/ostraka/prometheus.py",
    "client/ostraka/testing",
)
STANDARD_NAMES = {"_asdict", "_exit", "_fields", "_make", "_replace"}
"""The public names of the standard library that start with an underscore."""


@pytest.mark.parametrize("name", sdk.MODULES)
def test_a_public_module_has_each_name_that_it_exports(name):
    module = importlib.import_module(name)
    assert set(module.__all__) <= set(dir(module))


@pytest.mark.parametrize("name", sdk.MODULES)
def test_a_public_class_shows_a_public_path_under_which_it_can_be_imported(name):
    module = importlib.import_module(name)
    classes = [each for each in map(partial(getattr, module), module.__all__) if isinstance(each, type)]
    assert [kind for kind in classes if kind.__module__ not in sdk.MODULES] == []
    assert [pkgutil.resolve_name(f"{kind.__module__}:{kind.__qualname__}") for kind in classes] == classes


@pytest.mark.parametrize("kind", [ostraka.JobInfo, ostraka.Event, ostraka.PutResult, ostraka.KeyVersion])
def test_the_annotations_of_a_result_can_be_resolved_under_its_public_path(kind):
    assert list(typing.get_type_hints(kind)) == list(kind.__annotations__)
    assert pydantic.TypeAdapter(kind).json_schema()


def test_only_the_public_modules_have_a_path_without_an_underscore():
    files = (path.relative_to(sources.ROOT / "client") for path in sources.python_files("client/ostraka"))
    paths = {".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files}
    assert {path for path in paths if "._" not in path} - set(modules.public_paths()) == set()


@pytest.mark.broad
@pytest.mark.parametrize("part", OUTSIDE_THE_CORE)
def test_a_package_uses_only_its_own_private_attributes(part):
    root = sources.ROOT / part
    trees = {path: sources.parsed(path) for path in ([root] if root.is_file() else sources.python_files(str(root)))}
    assert trees
    own = {name for tree in trees.values() for name in defined_attributes(tree)}
    allowed = (own - {"_core"}) | STANDARD_NAMES
    sources.check_each(trees, lambda path: foreign_attributes(trees[path], allowed))


def test_only_private_attributes_of_other_objects_are_reported():
    tree = ast.parse("class A:\n def _f(self): self._a = 1; other._a; other._f(); self._b; other.__doc__; self.c._core")
    assert list(foreign_attributes(tree, set(defined_attributes(tree)))) == ["line 2: self.c._core is private"]


def defined_attributes(tree):
    """Yield the names of the methods and attributes that the classes of a module define."""
    for kind in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        for node in ast.walk(kind):
            match node:
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                    yield name
                case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                    yield name


def foreign_attributes(tree, allowed):
    """Describe each use of another object's private attribute, unless its name is in `allowed`."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Attribute) or sources.dotted(node.value) in ("self", "cls", "super()"):
            continue
        if node.attr.startswith("_") and not node.attr.endswith("__") and node.attr not in allowed:
            yield f"line {node.lineno}: {sources.dotted(node)} is private"
