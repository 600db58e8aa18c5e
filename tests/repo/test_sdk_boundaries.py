"""The SDK's public modules declare their names, and the packages that are built on it keep out of its private state."""

import ast
import importlib
import json

import pytest

from tests.compatibility import sdk
from tests.repo import sources

RECORDS = sorted((sources.ROOT / "tests" / "compatibility" / "records").glob("*/sdk.json"))
RELEASED = [sdk.names_of(json.loads(record.read_text())) for record in RECORDS]
NEVER_EXPORTED = {
    "ostraka.aio": {"Done", "Owner", "Parameters"},
    "ostraka.sync": {"Inner", "Made", "Owner", "Parameters", "Result"},
    "ostraka.txn": {"Bytes", "Done", "NumberField", "T", "ValueField"},
}
"""The helpers for type annotations that these modules define, but that no release had in `__all__`."""

OUTSIDE_THE_CORE = (
    "_devcluster",
    "_typed",
    "_verify",
    "access.py",
    "backup",
    "checking",
    "cli",
    "integrations",
    "prometheus.py",
    "recipes",
    "testing",
)
STANDARD_NAMES = {"_asdict", "_exit", "_fields", "_make", "_replace"}
"""The public names of the standard library that start with an underscore."""


@pytest.mark.parametrize(("name", "public"), sdk.all_public_names().items())
def test_a_star_import_provides_every_public_name_of_every_release(name, public):
    module = importlib.import_module(name)
    expected = {*public, *(each for release in RELEASED for each in release.get(name, ()))}
    assert expected - NEVER_EXPORTED.get(name, set()) <= set(module.__all__) <= set(dir(module))


@pytest.mark.broad
@pytest.mark.parametrize("part", OUTSIDE_THE_CORE)
def test_a_package_uses_only_its_own_private_attributes(part):
    root = sources.ROOT / "client" / "ostraka" / part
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
