"""Finds the parts in which the stored content of two values differs."""

import copy
from collections.abc import Iterator, Mapping, Set
from datetime import datetime
from typing import Any, NamedTuple

from ostraka._aio.typed.json.layouts import SEQUENCES, Layouts, origin_of

type Path = tuple[Any, ...]
"""The field names, keys and indexes that lead to a part of a value."""


class Difference(NamedTuple):
    """Two unequal parts at the same place. Containers with different keys, fields or sizes appear as mappings."""

    path: Path
    first: Any
    second: Any

    def is_in_content(self) -> bool:
        """Return whether the parts really differ. NaN, arrays and objects without `__eq__` equal no copy at all."""
        first = self.first.keys() if isinstance(self.first, Mapping) else self.first
        second = self.second.keys() if isinstance(self.second, Mapping) else self.second
        if isinstance(first, Set) and isinstance(second, Set):
            # An item that equals no copy of itself would also be missing from a correct copy of the set.
            return len(first) != len(second) or any(item not in second and _equals_its_copy(item) for item in first)
        return _equals_its_copy(first) or _equals_its_copy(second)


def differences(layouts: Layouts, first: Any, second: Any, path: Path = ()) -> Iterator[Difference]:
    """Yield the differences between two values, apart from the fields that are never stored."""
    is_equal = _are_equal(first, second)
    if is_equal and layouts.compares_all_fields:
        return

    if isinstance(first, SEQUENCES) and isinstance(second, SEQUENCES):
        first_parts: Mapping[Any, Any] | None = dict(enumerate(first))
        second_parts: Mapping[Any, Any] | None = dict(enumerate(second))
    elif isinstance(first, Mapping) and isinstance(second, Mapping):
        first_parts = first
        second_parts = second
    else:
        first_parts = layouts.fields(first)
        second_parts = layouts.fields(second) if have_same_class(first, second) else None

    if first_parts is None or second_parts is None:
        if not is_equal:
            yield Difference(path, first, second)
        return

    if first_parts.keys() != second_parts.keys():
        yield Difference(path, first_parts, second_parts)
    for key, part in first_parts.items():
        if key in second_parts:
            yield from differences(layouts, part, second_parts[key], (*path, key))


def have_same_class(first: object, second: object) -> bool:
    """Return whether two values have the same class, apart from the parameters of a generic model."""
    return origin_of(type(first)) is origin_of(type(second))


def is_within(path: Path, paths: Set[Path]) -> bool:
    """Return whether a path is one of `paths`, or leads into one of them."""
    return any(path[:length] in paths for length in range(len(path) + 1))


def _are_equal(first: object, second: object) -> bool:
    try:
        if isinstance(first, datetime) and type(second) is type(first):
            # In the hour that repeats in autumn, `==` is false across time zones even for the same instant.
            distance = first - second
            return not distance
        return bool(first == second)
    except TypeError, ValueError:  # The comparison of two arrays has no truth value.
        return False


def _equals_its_copy(value: object) -> bool:
    try:
        return _are_equal(value, copy.deepcopy(value))
    except TypeError, copy.Error:
        return False
