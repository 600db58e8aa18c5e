"""A web application that exports its client's metrics in prometheus-client's multiprocess mode."""

import os

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.multiprocess import MultiProcessCollector

from ostraka import Client
from ostraka.prometheus import register

client = Client.from_env(timeout=30)
register(client, "web")
client.ping()

registry = CollectorRegistry()
MultiProcessCollector(registry)
application = make_wsgi_app(registry)


def work() -> None:
    """Make three puts, and lose a lock. Each worker calls this once."""
    name = f"metered/{os.getpid()}"
    for _ in range(3):
        client.put(name, "")
    with client.lock(name, timeout=600, raise_on_release_error=False) as lock:
        lock.release_by_force()
