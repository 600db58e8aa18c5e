"""Container health check: exits with 0 if the node returns HTTP 200 for the given path, /healthz or /readyz.

Like the node, it reads the HTTP address from the OSTRAKA_* variables and the file that OSTRAKA_CONFIG names.
"""

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

from ostraka_server.base.config import Config

TIMEOUT_S = 5


def connection(config: Config) -> HTTPConnection:
    """Return a connection to the node in this container. Raises OSError if a TLS file is unusable."""
    host, port = config.listen_http
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    tls = config.tls
    if not (tls.cert and tls.key and tls.ca):
        return HTTPConnection(host, port, timeout=TIMEOUT_S)
    for file in tls.ca, tls.cert, tls.key:
        file.open("rb").close()  # The errors of `ssl` do not name the file.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # The certificate does not have to include 127.0.0.1.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As for the node, the CA need not be a root.
    context.load_verify_locations(tls.ca)
    context.load_cert_chain(tls.cert, tls.key, password=b"")
    return HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)


try:
    to_node = connection(Config.from_sources(Path(os.environ["OSTRAKA_CONFIG"]), os.environ, {}))
    to_node.request("GET", sys.argv[1])
    answer = to_node.getresponse()
except (OSError, HTTPException) as error:
    sys.exit(f"the node does not respond: {error}")
if answer.status != 200:
    sys.exit(f"{answer.status}: {answer.read().decode()}")
