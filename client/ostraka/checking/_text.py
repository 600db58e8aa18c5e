"""Converts text to the bytes that the SDK stores for it. The checkers do not import the SDK's own conversion."""


def encoded(data: bytes | str) -> bytes:
    """Return a key or value as bytes, encoding text as UTF-8."""
    return data.encode() if isinstance(data, str) else data
