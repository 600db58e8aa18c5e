"""A web application that uses its client while it is imported, as gunicorn's master does with `--preload`."""

import os

from ostraka import Client

PREFIX = os.environ["PREFIX"]

client = Client.from_env(timeout=30)
client.put(PREFIX + "loaded", "")
cache = client.cache(prefix=PREFIX)
lock = client.lock(PREFIX + "lock")
loader = client.lock(f"{PREFIX}loader/{os.getpid()}")
loader.acquire()


def count() -> int:
    """Increment a counter under the lock, and return its new value according to the cache."""
    with lock:
        found = client.get(PREFIX + "count")
        client.put(PREFIX + "count", str(int(found.value) + 1 if found else 1), fence=lock)
        cache.sync()
        assert lock.info().holder.by.pid == os.getpid() and loader.locked()
        return int(cache[PREFIX + "count"])


def application(environ, start_response):
    body = str(count()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
