"""Compares puts and gets with and without TLS. Two three-node clusters run the same load in alternating rounds."""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench import clusters, comparison, machine
from bench.trial import Trial


def main() -> None:
    parser = comparison.parser("tls_compare", __doc__, rounds=7, seconds=4.0)
    parser.add_argument("--callers", type=int, default=100, help="(default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    figures = dict[str, object]()
    with tempfile.TemporaryDirectory(prefix="ostraka-tls-") as directory, ExitStack() as stack:
        plain, secure = Path(directory) / "plain", Path(directory) / "secure"
        first = stack.enter_context(clusters.running(clusters.ostraka(), plain))
        second = stack.enter_context(clusters.running(clusters.with_tls(clusters.ostraka(), secure), secure))
        for operation in ("put", "get"):
            trial = Trial(operation, options.callers, options.seconds)
            rates = comparison.compare(first, second, trial, options.rounds)
            print(f"{operation}s: {rates.ratios}", file=sys.stderr, flush=True)
            figures |= {f"{operation}s, share": rates.ratio, f"{operation}s, /s": rates.medians}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
