"""Converts the keys and values that a program passes to bytes."""

Bytes = bytes | str | bytearray | memoryview
"""The type of a key or value argument. A str is encoded as UTF-8, and a buffer is copied."""


def as_bytes(text: Bytes) -> bytes:
    """Return a key or value as bytes, encoding str as UTF-8 and copying a buffer. Any other type raises TypeError."""
    if type(text) is bytes:
        return text
    if isinstance(text, str):
        return text.encode()
    if isinstance(text, bytes | bytearray | memoryview):
        return bytes(text)
    raise TypeError(
        f"keys and values must be bytes or str, not {type(text).__name__}; "
        'to store objects as JSON, use a typed client, as in client.typed(dict).put("key", {"name": "Ada"}). '
        "Several keys need get_many, put_many or delete_many, and a KeyValue has its bytes in .value"
    )
