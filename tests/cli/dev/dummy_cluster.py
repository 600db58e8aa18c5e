"""Runs `ostraka dev` as a process, with dummy children that only serve /readyz.

The arguments are the data directory and the children's behavior: `serve`, `ignore` to ignore SIGTERM, or a number to
exit with that code.
"""

import sys
from pathlib import Path

from ostraka.testing._devcluster.plan import Node, plan
from ostraka_cli.dev.command import run_cluster

CHILD = """
import http.server, os, signal, sys
if sys.argv[2].isdecimal():
    print("the directory belongs to another node", flush=True)
    sys.exit(int(sys.argv[2]))
signal.signal(signal.SIGTERM, signal.SIG_IGN if sys.argv[2] == "ignore" else lambda *_: os._exit(0))
class Ready(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/readyz" else 404)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Ready).serve_forever()
"""


def main(data_dir: Path, behaviour: str) -> int:
    def command(node: Node) -> list[str]:
        return [sys.executable, "-c", CHILD, str(node.http_port), behaviour]

    return run_cluster(plan(2, data_dir, 0), data_dir, command)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), sys.argv[2]))
