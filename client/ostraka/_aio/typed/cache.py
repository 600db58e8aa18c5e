"""The methods for reading a typed cache, which are the same for asyncio and for threads."""

from collections.abc import Container, ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any, overload

from ostraka._aio.cache.cache import CacheView, entries_of, entry_of
from ostraka._aio.typed.decoding import Decoder, Version
from ostraka._aio.typed.schema import Schema
from ostraka._protocol.codec import Bytes
from ostraka._protocol.position import Position


class _KeyContainer(Container[Bytes]):
    """Makes type checkers accept bytes before `in`, although the keys of the mapping are str."""


class TypedCacheView[Value](_KeyContainer, Mapping[str, Value]):
    """Translates the keys and values of a plain cache whose entries a `Decoder` has created."""

    def __init__(self, schema: Schema[Value], decoder: Decoder, raw: CacheView) -> None:
        self._schema = schema
        self._decoder = decoder
        self._view = raw

    def __repr__(self) -> str:
        return f"<ostraka.TypedCache {self._schema}>"

    def __getitem__(self, key: Bytes) -> Value:
        found = self._find(key)
        if found is None:
            raise KeyError(key)
        value: Value = found.read()
        return value

    def __contains__(self, key: Any) -> bool:
        return self._find(key) is not None

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self._existing())

    @overload
    def get(self, key: Bytes, default: None = None) -> Value | None: ...

    @overload
    def get[Default](self, key: Bytes, default: Default) -> Value | Default: ...

    def get(self, key: Bytes, default: Any = None) -> Any:
        """Return the last valid value of a key, or `default` if the key does not exist.

        Raises:
            InvalidValue: The value is invalid, and the cache has seen neither a valid one nor the key's absence.
            ValueError: The key is outside the cached keys, or is missing and repeats the prefix of the typed client.
        """
        found = self._find(key)
        return default if found is None else found.read()

    def snapshot(self) -> dict[str, Value]:
        """Return the keys and their last valid values, in key order. Use it to read several keys from the same state.

        Raises:
            InvalidValue: One of the keys has no valid state, as in `get`.
        """
        return {self._schema.name(version.key): version.read() for version in sorted(self._existing())}

    def keys(self) -> KeysView[str]:
        """Return the keys of one state, in key order. They include those for which `get` raises `InvalidValue`."""
        return dict.fromkeys(self._schema.name(version.key) for version in sorted(self._existing())).keys()

    def values(self) -> ValuesView[Value]:
        """Return the values of a `snapshot`."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, Value]:
        """Return the keys and values of a `snapshot`."""
        return self.snapshot().items()

    def invalid_keys(self) -> list[str]:
        """Return the keys whose stored value is invalid, in key order, with or without an earlier valid state."""
        versions = map(self._decoder.decoded, sorted(entries_of(self._view)))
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
    def age(self) -> float:
        """The seconds since the cache was last `current`, as in `Cache.age`."""
        return self._view.age

    @property
    def closed(self) -> bool:
        """Whether the cache or its client was closed. The cache then keeps its last state."""
        return self._view.closed

    def _find(self, key: Bytes) -> Version | None:
        """Return the decoded version of a key, or None if the key does not exist in its last valid state."""
        prefix = self._schema.prefix
        whole_key = self._schema.key(key)
        found = entry_of(self._view, whole_key, prefix)
        if found is None:
            # A plain cache takes the whole key. Here, that mistake would return the default forever.
            if prefix.endswith(b"/") and whole_key.startswith(2 * prefix):
                raise ValueError(f"{key!r:.200} repeats the typed client's prefix: look up the key without {prefix!r}")
            return None
        version = self._decoder.decoded(found)
        return None if version.counts_as_absent else version

    def _existing(self) -> list[Version]:
        """Return the decoded versions of the keys that exist in their last valid state."""
        versions = map(self._decoder.decoded, entries_of(self._view))
        return [version for version in versions if not version.counts_as_absent]
