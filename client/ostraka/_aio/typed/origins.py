"""Remembers what a read-modify-write has read, so that its writes keep the members that their type does not declare."""

import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from ostraka._aio.typed.codec import Codec
from ostraka._protocol.values import KeyValue
from ostraka.errors import InvalidValue

if TYPE_CHECKING:
    from ostraka._aio.typed.json.unknown import Part, Records


class Origins:
    """The typed reads of one transaction, or of one conditional put."""

    def __init__(self) -> None:
        self._stored: dict[bytes, Part | KeyValue] = {}
        """The record of each key's latest value, or the key itself if its value has not been decoded."""
        self._records: Records = {}
        self._has_unknown = False

    def note(self, found: KeyValue) -> None:
        """Remember a key whose value may never be decoded."""
        self._stored[found.key] = found

    def decode[Value](self, codec: Codec[Value], found: KeyValue) -> Value:
        """Decode and remember the result of a read. Raises InvalidValue."""
        value = codec.decode(found.value, found.key)
        if codec.keeper is not None:
            part = codec.keeper.record(found.value, value, self._records)
            self._stored[found.key] = part
            self._has_unknown |= part.has_unknown
        return value

    def forget(self, key: bytes, *, is_prefix: bool) -> None:
        """Forget deleted keys, so that a new value inherits nothing from them."""
        for deleted in [each for each in self._stored if each.startswith(key)] if is_prefix else [key]:
            self._stored.pop(deleted, None)

    def encode[Value](self, codec: Codec[Value], key: bytes, value: Value) -> bytes:
        """Return the bytes to store for a key. Raises TypeError or ValueError."""
        data = codec.encode(value, key)
        if codec.keeper is None:
            return data

        undecoded = self._stored.get(key)
        if isinstance(undecoded, KeyValue):
            del self._stored[key]
            with suppress(InvalidValue):  # An invalid value is replaced as a whole.
                self.decode(codec, undecoded)
        if not self._has_unknown:
            return data

        former = self._stored.get(key)
        assert not isinstance(former, KeyValue)
        try:
            data = codec.keeper.with_unknown(data, value, former, self._records)
            codec.check_readable(data)  # The new value may lack a field that a kept member resembles.
        except ValueError as error:
            raise ValueError(f"the value for key {key!r:.200} cannot be stored as {codec.name}: {error}") from None
        return data


_of_transactions: Final = weakref.WeakKeyDictionary[Any, Origins]()


def origins_of(transaction: object) -> Origins:
    """Return the reads of a transaction, which all its typed views share."""
    return _of_transactions.setdefault(transaction, Origins())
