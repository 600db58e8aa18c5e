"""Measures the CPU time of one read from a typed cache, for immutable and mutable values."""

import time
import timeit
from functools import partial
from typing import Any

from pydantic import BaseModel

from ostraka import Client
from ostraka.testing import Cluster

READS = 2000
ROUNDS = 7


class Frozen(BaseModel, frozen=True):
    enabled: bool = True
    provider: str = "none"


class Mutable(BaseModel):
    enabled: bool = True
    provider: str = "none"


VALUES: dict[str, tuple[Any, Any]] = {
    "An integer": (int, 60),
    "A frozen model": (Frozen, Frozen()),
    "A mutable model": (Mutable, Mutable()),
    "A list of 100 strings": (list[str], [str(number) for number in range(100)]),
    "A list of 100 mutable models": (list[Mutable], [Mutable()] * 100),
}


def main() -> None:
    with Cluster(1) as cluster, Client(cluster.endpoints) as client:
        for name, (kind, value) in VALUES.items():
            view = client.typed(kind, prefix=f"{name}/")
            view.put("key", value)
            with view.cache() as cache:
                timer = timeit.Timer(partial(cache.get, "key"), timer=time.thread_time)
                print(f"{name}: {min(timer.repeat(ROUNDS, READS)) / READS * 1e6:.1f} µs")


if __name__ == "__main__":
    main()
