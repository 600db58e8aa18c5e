"""Gives the command line and the test kit access to the codec of an application's typed queue."""

from typing import Any

from ostraka._aio.typed.codec import Codec


def codec_of(queue: Any) -> Codec[Any]:
    """Return the codec of a blocking or an asyncio `TypedQueue`."""
    codec: Codec[Any] = queue._codec
    return codec
