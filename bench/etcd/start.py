"""Runs three etcd nodes on loopback in the foreground, with etcd's defaults, so every write is synced to disk.

    python start.py ETCD DATA_DIR BASE_PORT

Node i serves clients on BASE_PORT+i and its peers on BASE_PORT+100+i. As with `ostraka dev`, a node that is killed is
restarted, and DATA_DIR/cluster.json lists the process IDs.
"""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

NODES = (1, 2, 3)


def start(etcd: str, data: Path, base_port: int, node: int, cluster_state: str) -> int:
    """Start a node, and return its process ID. A node without data joins a "new" or an "existing" cluster."""
    client = f"http://127.0.0.1:{base_port + node}"
    peers = {each: f"http://127.0.0.1:{base_port + 100 + each}" for each in NODES}
    flags = {
        "name": f"n{node}",
        "data-dir": data / f"n{node}",
        "initial-cluster": ",".join(f"n{each}={url}" for each, url in peers.items()),
        "initial-cluster-state": cluster_state,
        "logger": "zap",
        "log-level": "warn",
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peers[node],
        "initial-advertise-peer-urls": peers[node],
    }
    return os.posix_spawnp(etcd, [etcd, *(f"--{name}={value}" for name, value in flags.items())], os.environ)


def main() -> None:
    etcd = sys.argv[1]
    data = Path(sys.argv[2])
    base_port = int(sys.argv[3])
    data.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    pids = [start(etcd, data, base_port, node, "new") for node in NODES]
    try:
        while True:
            partial = data / "cluster.partial"
            partial.write_text(json.dumps({"supervisor_pid": os.getpid(), "nodes": [{"pid": pid} for pid in pids]}))
            partial.replace(data / "cluster.json")
            pid, status = os.wait()
            index = pids.index(pid)
            if os.waitstatus_to_exitcode(status) != -signal.SIGKILL:
                del pids[index]
                sys.exit("an etcd node exited unexpectedly")
            pids[index] = start(etcd, data, base_port, NODES[index], "existing")
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)  # The last node of an orderly stop would wait for a leadership transfer.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()


if __name__ == "__main__":
    main()
