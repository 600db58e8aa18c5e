"""The command line of the load generator."""

import argparse
import math
from collections.abc import Sequence
from dataclasses import MISSING, fields
from pathlib import Path

from bench.workload import OPERATIONS, Operation, Workload
from ostraka._core.routing.endpoints import endpoints_of
from ostraka._util.parsing.durations import duration

BALANCERS = ("round_robin", "random", "weighted", "least_loaded", "leader")

EXAMPLES = """\
examples:
  python -m bench.load                     puts from 100 callers on a temporary cluster
  python -m bench.load --mix put=50,get=40,delete=5,range=5 --zipfian 0.99
  python -m bench.load --endpoints 127.0.0.1:7401 --mix get --callers 500
  python -m bench.load --rate 2000 --callers 1000 --seconds 60 --plot build/load.png
  python -m bench.load --value-bytes 64-4096 --processes 2 --json
"""


def parse(description: str | None, arguments: Sequence[str] | None = None) -> tuple[Workload, argparse.Namespace]:
    """Return the workload and all parsed arguments. Exits with a usage message if they are invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.load",
        description=description,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    _add_load(parser.add_argument_group("load"))
    _add_keys(parser.add_argument_group("keys and values"))
    _add_cluster(parser.add_argument_group("cluster and output"))
    parser.set_defaults(mix={"put": 1.0})
    parser.set_defaults(**{each.name: each.default for each in fields(Workload) if each.default is not MISSING})
    parsed = parser.parse_args(arguments)
    if parsed.callers < parsed.processes:
        parser.error(f"{parsed.processes} processes need at least as many callers; there are {parsed.callers}")
    return Workload(**{each.name: getattr(parsed, each.name) for each in fields(Workload)}), parsed


def _add_load(group: argparse._ArgumentGroup) -> None:
    mix = group.add_mutually_exclusive_group()
    mix.add_argument("--mix", type=mix_of, metavar="OP[=WEIGHT],...", help=f"{', '.join(OPERATIONS)}; default: put")
    mix.add_argument("--operation", dest="mix", type=mix_of, metavar="OP", help="like --mix, for a single operation")
    add = group.add_argument
    add("--callers", type=count, metavar="N", help="maximum requests in flight; default: %(default)s")
    add("--processes", type=count, metavar="N", help="processes that share the callers; default: %(default)s")
    add("--rate", dest="rate_per_s", type=amount, metavar="REQUESTS/S", help="run an open loop; default: closed loop")
    add("--arrivals", choices=("poisson", "fixed"), help="schedule of the open loop; default: %(default)s")
    add("--seconds", type=seconds, metavar="S", help="measured time; default: %(default)g")
    add("--warm-up-seconds", type=seconds_or_0, metavar="S", help="unmeasured warm-up; default: %(default)g")
    add("--timeout", dest="timeout_s", type=seconds, metavar="S", help="request timeout; default: %(default)g")
    add("--balancer", choices=BALANCERS, help="how reads choose a node; default: %(default)s")
    add("--seed", type=int, metavar="N", help="seed of the request sequence; default: %(default)s")


def _add_keys(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add("--keys", type=count, metavar="N", help="number of keys; default: %(default)s")
    add("--zipfian", type=amount_or_0, metavar="THETA", help="skew of key popularity; default: 0, uniform")
    add("--value-bytes", type=sizes, metavar="N[-N]", help="value size, or a uniform range of sizes; default: 128")
    add("--range-keys", type=count, metavar="N", help="keys per range read; default: %(default)s")
    add("--no-fill", action="store_true", help="do not put every key before a load that reads")


def _add_cluster(group: argparse._ArgumentGroup) -> None:
    add = group.add_argument
    add("--endpoints", type=addresses, metavar="HOST:PORT,...", help="default: a temporary three-node cluster")
    add("--ca", metavar="FILE", help="connect with TLS: the CA certificate of the nodes")
    add("--directory", type=Path, default=Path("build"), help="parent of the temporary cluster; default: %(default)s")
    add("--json", action="store_true", help="print one line of JSON instead of a table")
    add("--plot", type=Path, metavar="FILE.png", help="also plot throughput and latencies")


def mix_of(text: str) -> dict[Operation, float]:
    """Parse a mix such as `put` or `put=90,get=10`."""
    weights: dict[Operation, float] = {}
    for part in text.split(","):
        name, _, weight = part.partition("=")
        operation = next((each for each in OPERATIONS if each == name), None)
        if operation is None:
            raise argparse.ArgumentTypeError(f"unknown operation {name!r}; choose from {', '.join(OPERATIONS)}")
        if operation in weights:
            raise argparse.ArgumentTypeError(f"{name} is given twice")
        weights[operation] = amount(weight or "1")
    return weights


def addresses(text: str) -> list[str]:
    """Parse a list of endpoints such as `db1:7401,db2:7401`."""
    try:
        return endpoints_of(text, None, None)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def sizes(text: str) -> tuple[int, int]:
    """Parse a size such as `128`, or a range of sizes such as `64-4096`."""
    low, _, high = text.partition("-")
    both = count_or_0(low), count_or_0(high or low)
    if both[0] > both[1]:
        raise argparse.ArgumentTypeError(f"{text!r}: the smaller size must come first")
    return both


def count(text: str) -> int:
    """Parse a positive integer."""
    number = count_or_0(text)
    if not number:
        raise argparse.ArgumentTypeError(f"{text!r} is not greater than 0")
    return number


def count_or_0(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number")
    return int(text)


def seconds(text: str) -> float:
    """Parse a positive duration such as `60`, `60s` or `1 min`."""
    number = seconds_or_0(text)
    if not number:
        raise argparse.ArgumentTypeError(f"{text!r} is not greater than 0")
    return number


def seconds_or_0(text: str) -> float:
    try:
        return duration(text).total_seconds()
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def amount(text: str) -> float:
    """Parse a positive, finite number."""
    number = amount_or_0(text)
    if not number:
        raise argparse.ArgumentTypeError(f"{text!r} is not greater than 0")
    return number


def amount_or_0(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not 0 <= number < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of 0 or more")
    return number
