"""The methods for reading a typed cache, which are the same for asyncio and for threads."""

from __future__ import annotations

from collections.abc import Container, ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, TypeVar, overload

from ostraka._codec import Bytes
from ostraka._typed.decoding import Decoder
from ostraka._typed.schema import Schema
from ostraka.cache import CacheView, entries_of
from ostraka.position import Position

Value = TypeVar("Value")
Default = TypeVar("Default")


class _KeyContainer(Container[Bytes]):
    """Makes type checkers accept bytes before `in`, although the keys of the mapping are str."""


class TypedCacheView(_KeyContainer, Mapping[str, Value]):
    """Translates the keys and values of a plain cache whose entries a `Decoder` has created."""

    def __init__(self, schema: Schema[Value], decoder: Decoder, raw: CacheView) -> None:
        self._schema = schema
        self._decoder = decoder
        self._view = raw

    def __repr__(self) -> str:
        return f"<ostraka.TypedCache {self._schema}>"

    def __getitem__(self, key: Bytes) -> Value:
        found = self._view.entry(self._schema.key(key))
        if found is None:
            raise KeyError(key)
        value: Value = self._decoder.value(found)
        return value

    def __contains__(self, key: Any) -> bool:
        return self._schema.key(key) in self._view

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self._view)

    @overload
    def get(self, key: Bytes, default: None = None) -> Value | None: ...

    @overload
    def get(self, key: Bytes, default: Default) -> Value | Default: ...

    def get(self, key: Bytes, default: Any = None) -> Any:
        """Return the last valid value of a key, or `default` if the key does not exist.

        Raises:
            InvalidValue: The key exists, but this cache has never seen a valid value of it.
        """
        found = self._view.entry(self._schema.key(key))
        return default if found is None else self._decoder.value(found)

    def snapshot(self) -> dict[str, Value]:
        """Return the keys and their last valid values, in key order. Use it to read several keys from the same state.

        Raises:
            InvalidValue: One of the keys has never had a valid value.
        """
        return {self._schema.name(entry.key): self._decoder.value(entry) for entry in entries_of(self._view)}

    def keys(self) -> KeysView[str]:
        """Return the keys of one state, in key order, whether their values are valid or not."""
        return dict.fromkeys(map(self._schema.name, self._view)).keys()

    def values(self) -> ValuesView[Value]:
        """Return the values of a `snapshot`."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, Value]:
        """Return the keys and values of a `snapshot`."""
        return self.snapshot().items()

    def invalid_keys(self) -> list[str]:
        """Return the keys whose stored value is invalid, in key order, with or without an earlier valid one."""
        versions = map(self._decoder.decoded, entries_of(self._view))
        return [self._schema.name(version.key) for version in versions if version.problem]

    @property
    def position(self) -> Position:
        """The position that the cache has reached."""
        return self._view.position

    @property
    def current(self) -> bool:
        """Whether the cache is following the cluster's changes, as in `Cache.current`. Invalid values do not count."""
        return self._view.current

    @property
    def closed(self) -> bool:
        """Whether the cache or its client was closed. The cache then keeps its last state."""
        return self._view.closed
