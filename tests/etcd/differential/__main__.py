"""Compares Ostraka with etcd on more seeds than the test suite: python -m tests.etcd.differential FIRST COUNT."""

import argparse
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.etcd.differential.comparison import compare, reduce
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.programs import program_of
from tests.etcd.servers import running_etcd, running_ostraka


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        directories = [Path(stack.enter_context(TemporaryDirectory())) for _ in range(2)]
        cluster = stack.enter_context(running_ostraka(directories[0]))
        addresses = stack.enter_context(running_etcd(directories[1])), cluster.with_replica, cluster.without_replica
        etcd, *nodes = (stack.enter_context(closing(Connection(address))) for address in addresses)
        for seed in range(arguments.first, arguments.first + arguments.count):
            if mismatch := compare(program_of(seed), etcd, nodes[seed % 2]):
                sys.stdout.write(f"Seed {seed} failed. {reduce(mismatch, etcd, nodes[seed % 2])}\n")
                return 1
    sys.stdout.write(f"The servers agreed on {arguments.count} programs.\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
