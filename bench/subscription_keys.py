"""Measures what a subscription pays for remembering its keys, compared with one that has `on_error`."""

import time
from typing import Any

from ostraka import Client
from ostraka.testing import Cluster

KEYS = 100_000
VALUE = "v" * 128

OPTIONS: dict[str, dict[str, Any]] = {
    "With on_error": {"on_error": print},
    "Without": {},
    "Without, and with prev_kv": {"prev_kv": True},
}


def resident_bytes() -> int:
    """Return the resident memory of this process. Unlike `tracemalloc`, this includes the messages of protobuf."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith("VmRSS:"))


def main() -> None:
    with Cluster(1) as cluster, Client(cluster.endpoints, timeout=60) as client:
        for first in range(0, KEYS, 1000):
            client.put_many({f"settings/{number:011}": VALUE for number in range(first, first + 1000)})

        # Each subscription stays open, so that the next one cannot reuse its memory.
        for name, options in OPTIONS.items():
            before_bytes = resident_bytes()
            before_cpu_s = time.process_time()
            began = time.perf_counter()
            client.on_change(prefix="settings/", **options)(print)
            start_ms = (time.perf_counter() - began) * 1000
            cpu_ms = (time.process_time() - before_cpu_s) * 1000
            key_bytes = (resident_bytes() - before_bytes) / KEYS
            print(f"{name}: start {start_ms:.0f} ms, CPU {cpu_ms:.0f} ms, {key_bytes:.0f} bytes per key")


if __name__ == "__main__":
    main()
