"""A web service that reads its feature flags from a cache, which follows changes even when the leader fails.

Start a cluster with `make run`, or set OSTRAKA_ENDPOINTS to "host:port,..." to use another one. Without arguments, the
program changes a flag, requests its own page and exits. With a port number, it keeps serving:

    python examples/feature_flags.py 8080
    curl localhost:8080                     # Hello.
    ostraka put flags/new-greeting on
    curl localhost:8080                     # Welcome to the new site!

Then stop the leader with `kill -9`, and change the flag again. `ostraka shards` names the leader, and data/cluster.json
lists the process IDs. No web request fails or waits during the election, because reading the cache needs no network.
"""

import os
import sys
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from ostraka import Client

ENDPOINTS = os.environ.get("OSTRAKA_ENDPOINTS", "127.0.0.1:7401").split(",")
PORT = int(sys.argv[1]) if sys.argv[1:] else None


class Handler(BaseHTTPRequestHandler):
    """Serves one page, whose text depends on a feature flag."""

    def do_GET(self) -> None:
        is_enabled = flags.get("flags/new-greeting") == b"on"  # This reads local memory.
        page = b"Welcome to the new site!\n" if is_enabled else b"Hello.\n"
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page)


def demonstrate(port: int) -> None:
    """Turn the flag on and off, and print the page after each change."""
    for value in ("on", "off"):
        client.put("flags/new-greeting", value)
        flags.sync()  # Without this, the change would arrive a few milliseconds later.
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/")
            print(f"with the flag {value}:", connection.getresponse().read().decode(), end="")


with (
    Client(ENDPOINTS) as client,
    client.cache(prefix="flags/") as flags,
    ThreadingHTTPServer(("127.0.0.1", PORT or 0), Handler) as server,
):
    print(f"serving at http://127.0.0.1:{server.server_port}/", flush=True)
    if PORT is None:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        demonstrate(server.server_port)
        server.shutdown()
    else:
        with suppress(KeyboardInterrupt):
            server.serve_forever()
