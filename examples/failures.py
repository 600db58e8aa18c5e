"""Handle failed calls. The class of the exception shows whether a write was applied.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one.
"""

import os

from ostraka import Client, OutcomeUnknown, Permanent, Retryable

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")
ATTEMPTS = 10


def put_with_retries(client: Client, key: str, value: str) -> int:
    """Repeat a put until it is acknowledged, and return its revision.

    Use this only for keys that no other client writes. A put with an unknown outcome may have been applied, so the key
    can be written more than once. That is harmless here because every attempt writes the same value.
    """
    for _ in range(ATTEMPTS):
        try:
            return client.put(key, value).revision
        except (Retryable, OutcomeUnknown) as error:  # The SDK has already retried until the deadline.
            print("retrying:", error)
    raise SystemExit(f"could not write {key}")


with Client(ENDPOINTS) as client:
    print("stored at revision", put_with_retries(client, "settings/colour", "green"))
    try:
        client.put("settings/picture", b"\xff" * 2**21)
    except Permanent as error:
        print("permanent error:", error)

# No node listens on port 1.
with Client("127.0.0.1:1", timeout=0.5) as unreachable:
    try:
        unreachable.get("settings/colour")
    except Retryable as error:
        print("retryable error:", error)
