"""Carries the stored members that a type does not declare from a read to the write that is based on it.

A read records a `Part` for each object and container of its value. A write finds the record for each of its own parts:

1. An object that a read has returned has its own record, wherever it is now.
2. Otherwise, the field or the key of a mapping decides. An object of another class inherits nothing.
3. An item of a list continues the item that had the same content. If only one item differs, nothing has moved, and
   the item still has one of its former fields, it is an edited copy. Any other new item is ambiguous, if an item with
   unknown members has disappeared.

An ambiguous write raises ValueError. This module does no I/O.
"""

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pydantic import BaseModel, RootModel

from ostraka._aio.typed.json import messages
from ostraka._aio.typed.json.differences import Path, have_same_class
from ostraka._aio.typed.json.layouts import SEQUENCES, Layout, Layouts


class _Number(str):
    """The text of a JSON number, whose digits a float might not preserve."""

    __slots__ = ()


def parsed(data: bytes) -> Any:
    """Return the tree of a JSON text, from which `serialized` writes the same numbers."""
    return json.loads(data, parse_float=_Number, parse_int=_Number)


def serialized(tree: Any) -> str:
    """Return the compact JSON text of a tree."""
    if isinstance(tree, dict):
        return "{" + ",".join(f"{serialized(key)}:{serialized(part)}" for key, part in tree.items()) + "}"
    if isinstance(tree, list):
        return "[" + ",".join(map(serialized, tree)) + "]"
    return tree if isinstance(tree, _Number) else json.dumps(tree, ensure_ascii=False)


@dataclass(eq=False, slots=True)
class Part:
    """The record of one part of a value that was read."""

    value: Any
    """The decoded object, which the program may have changed since."""
    members: dict[str, Any] = field(default_factory=dict)
    """The object's unknown members."""
    children: dict[Any, Part] = field(default_factory=dict)
    """The records of the parts, by field name, key or index."""
    has_unknown: bool = False
    """Whether the part has an unknown member at any depth."""
    content: Any = None
    """A copy of the declared content. Only the items of a container with unknown members have it."""
    opaque_tree: Any = None
    """The JSON of a container whose items cannot be assigned to its JSON, such as a set. It also has `content`."""


type Records = dict[int, Part]
"""The records by the `id` of their objects, which they keep alive."""


class Addition(NamedTuple):
    """A member to add to an object in the tree of a new value."""

    target: dict[str, Any]
    name: str
    tree: Any


def record(layouts: Layouts, value: Any, tree: Any, records: Records) -> Part:
    """Return the record of a value that was just decoded from `tree`, and add those of its objects to `records`."""
    if isinstance(value, RootModel):
        value = value.root
    part = Part(value)
    if not isinstance(tree, list | dict):
        return part

    layout = layouts.layout_of(value)
    if layout is not None and isinstance(tree, dict):
        records[id(value)] = part
        part.members = _unknown_members(layout, value, tree)
        for name, paths in layout.read_paths.items():
            key = next((path[0] for path in paths if len(path) == 1 and path[0] in tree), None)
            if key is not None and isinstance(tree[key], list | dict):
                part.children[name] = record(layouts, _field(value, name), tree[key], records)
    elif (items := _items(value, tree)) is not None:
        part.children = {key: record(layouts, item, subtree, records) for key, item, subtree in items}
    elif isinstance(value, (*SEQUENCES, Set, Mapping)) and _may_have_unknown(layouts, value, tree):
        part.opaque_tree = tree
        part.content = layouts.unpacked(value)

    has_unknown_below = any(child.has_unknown for child in part.children.values())
    part.has_unknown = has_unknown_below or bool(part.members) or part.opaque_tree is not None
    if has_unknown_below and layout is None:
        for child in part.children.values():
            child.content = layouts.unpacked(child.value)
    return part


def _unknown_members(layout: Layout, value: Any, tree: dict[str, Any]) -> dict[str, Any]:
    if layout.extra == "allow" and isinstance(value, BaseModel | dict):  # The value has them itself.
        return {}

    declared = {path[0] for paths in layout.read_paths.values() for path in paths}
    for name, computed in getattr(layout.kind, "model_computed_fields", {}).items():
        declared |= {name, computed.alias}
    return {name: member for name, member in tree.items() if name not in declared}


def _may_have_unknown(layouts: Layouts, container: Any, tree: Any) -> bool:
    """Return whether a part of a container's JSON has unknown members, whichever kind of item it stands for."""
    items = container.values() if isinstance(container, Mapping) else container
    samples = {type(item): item for item in items}.values()
    subtrees = tree.values() if isinstance(tree, dict) else tree
    return bool(samples) and any(
        all(record(layouts, sample, subtree, {}).has_unknown for sample in samples) for subtree in subtrees
    )


def _field(value: Any, name: str) -> Any:
    return value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)


def _items(value: Any, tree: Any) -> list[tuple[Any, Any, Any]] | None:
    """Return the key or index, the object and the JSON of each item, or None unless the two containers are parallel."""
    if isinstance(value, Mapping) and isinstance(tree, dict) and len(value) == len(tree):
        return list(zip(value.keys(), value.values(), tree.values(), strict=True))
    if isinstance(value, SEQUENCES) and isinstance(tree, list) and len(value) == len(tree):
        return list(zip(range(len(tree)), value, tree, strict=True))
    return None


class Placer:
    """Finds the places of the recorded members in a new value."""

    def __init__(self, layouts: Layouts, records: Records) -> None:
        self._layouts = layouts
        self._records = records

    def additions(self, value: Any, tree: Any, former: Part | None, path: Path = ()) -> Iterator[Addition]:
        """Yield the members to add to `tree`, the JSON of a value that takes the place of `former`.

        Raises ValueError if the place of a member is ambiguous.
        """
        if isinstance(value, RootModel):
            value = value.root
        if not isinstance(tree, list | dict):
            return

        former = self._records.get(id(value), former)
        layout = self._layouts.layout_of(value)
        if former is not None and not former.has_unknown:
            former = None

        if layout is not None and isinstance(tree, dict):
            if former is None or not have_same_class(value, former.value):
                former = Part(None)
            yield from (Addition(tree, name, member) for name, member in former.members.items() if name not in tree)
            for name, keys in layout.json_keys.items():
                for key in filter(tree.__contains__, keys):
                    yield from self.additions(_field(value, name), tree[key], former.children.get(name), (*path, name))
        elif former is not None and former.opaque_tree is not None:
            self._restore_opaque(value, tree, former, path)
        elif (items := _items(value, tree)) is not None:
            formers = {} if former is None else self._formers_of_items(value, former, path)
            for key, item, subtree in items:
                yield from self.additions(item, subtree, formers.get(key), (*path, key))
        elif former is not None and tree:
            raise _ambiguous(path)

    def _restore_opaque(self, value: Any, tree: Any, former: Part, path: Path) -> None:
        """Give an unchanged container its stored JSON back. One that was emptied needs nothing."""
        if not tree:
            return
        content = self._layouts.unpacked(value)
        is_unchanged = sorted(map(repr, _values(content))) == sorted(map(repr, _values(former.content)))
        if not is_unchanged or type(tree) is not type(former.opaque_tree):
            raise _ambiguous(path)
        tree.clear()
        (tree.update if isinstance(tree, dict) else tree.extend)(former.opaque_tree)

    def _formers_of_items(self, container: Any, former: Part, path: Path) -> Mapping[Any, Part]:
        """Return the record that each item continues, by its key or index."""
        if isinstance(container, Mapping):
            return former.children
        return self._formers_in_list(container, list(former.children.values()), path)

    def _formers_in_list(self, items: Sequence[Any], old: list[Part], path: Path) -> dict[int, Part]:
        by_identity = {id(part.value): part for part in old if part.children or id(part.value) in self._records}
        found = {index: by_identity[id(item)] for index, item in enumerate(items) if id(item) in by_identity}

        # The remaining items are compared by their content. Equal ones keep their order.
        old_by_content = defaultdict[str, list[Part]](list)
        taken = set(found.values())
        for part in old:
            if part not in taken:
                old_by_content[repr(part.content)].append(part)
        new_by_content = defaultdict[str, list[int]](list)
        for index, item in enumerate(items):
            if index not in found:
                new_by_content[repr(self._layouts.unpacked(item))].append(index)
        for content, indexes in new_by_content.items():
            equal = old_by_content[content]
            if len(indexes) < len(equal) and any(part.has_unknown for part in equal):
                raise _ambiguous(path)
            found.update(zip(indexes, equal, strict=False))

        taken = set(found.values())
        has_lost_unknown = any(part.has_unknown and part not in taken for part in old)
        new = [index for index, item in enumerate(items) if index not in found and id(item) not in self._records]
        if not (has_lost_unknown and new):
            return found

        nothing_has_moved = len(items) == len(old) and all(old[index] is part for index, part in found.items())
        edited = new[0]
        if len(new) == 1 and nothing_has_moved and _overlap(self._layouts.unpacked(items[edited]), old[edited].content):
            return found | {edited: old[edited]}
        raise _ambiguous(path)


def _values(content: Any) -> Any:
    """Return the items of a list, or the keys and values of a dict."""
    return content.items() if isinstance(content, dict) else content if isinstance(content, list) else [content]


def _overlap(first: Any, second: Any) -> bool:
    """Return whether the contents of two objects or containers have an equal field or item."""
    return not set(map(repr, _values(first))).isdisjoint(map(repr, _values(second)))


def _ambiguous(path: Path) -> ValueError:
    problem = (
        "the stored items have members that the type does not declare, and it is unclear to which new items they "
        'belong: change the items in place, declare the members, or pass unknown="drop" to typed()'
    )
    return ValueError(messages.located(path, problem))
