"""Runs a program on two servers, and reduces a program on which they disagree to a minimal reproduction."""

from collections import Counter
from contextlib import closing
from dataclasses import dataclass

from google.protobuf.text_format import MessageToString

from ostraka_server.wire import etcd_pb2 as pb
from tests.etcd.differential.cases import cases_of
from tests.etcd.differential.connection import Connection
from tests.etcd.differential.differences import comparable, excluded
from tests.etcd.differential.programs import Step
from tests.etcd.differential.runner import ALL_KEYS, START, Failure, Observation, Runner

PROGRAM_TIMEOUT_S = 120.0
"""Ends a program that waits for a missing event."""
REDUCTION_RUNS_MAX = 150
LINE_LENGTH_MAX = 4000

_LAST_STEPS = (Step("Range", pb.RangeRequest(**ALL_KEYS)), Step("Watch", pb.WatchRequest(progress_request={})))


@dataclass
class Mismatch:
    """The steps of a program up to the first one on which the servers disagree, and the results of that step."""

    program: list[Step]
    sent: list[Step]
    expected: list[Observation]
    actual: list[Observation]

    def __str__(self) -> str:
        lines = [f"On an empty store that is compacted at its current revision, {START}:"]
        lines += [f"  {step.method} {_text(step.request)}" for step in self.sent]
        for server, own, other in (("etcd", self.expected, self.actual), ("Ostraka", self.actual, self.expected)):
            lines += [f"Only {server} returned:", *(f"  {_text(each)}" for each in own if each not in other)]
        return "\n".join(lines)

    @property
    def is_broken(self) -> bool:
        """Whether a server hung or violated the protocol. Repeating that could take a long time."""
        return any(isinstance(each, Failure) and each.code == "BROKEN" for each in (*self.expected, *self.actual))


def _text(message: Observation) -> str:
    text = repr(message) if isinstance(message, Failure) else f"{{ {MessageToString(message, as_one_line=True)} }}"
    return text if len(text) <= LINE_LENGTH_MAX else f"{text[:LINE_LENGTH_MAX]}..."


def compare(
    program: list[Step], etcd: Connection, ostraka: Connection, cases: Counter[str] | None = None
) -> Mismatch | None:
    """Run a program on both servers in lockstep, and return their first disagreement. Count its steps in `cases`."""
    sent = []
    with (
        closing(Runner(etcd, PROGRAM_TIMEOUT_S)) as reference,
        closing(Runner(ostraka, PROGRAM_TIMEOUT_S)) as candidate,
    ):
        for count, step in enumerate(map(reference.resolve, (*program, *_LAST_STEPS)), 1):
            if excluded(step, reference.compacted):
                continue

            sent.append(step)
            revision = reference.revision
            expected, actual = ([*map(comparable, runner.run(step))] for runner in (reference, candidate))
            if expected != actual:
                return Mismatch(program[:count], sent, expected, actual)
            if cases is not None:
                cases.update(cases_of(step, expected, has_revision=reference.revision > revision))
    return None


def reduce(mismatch: Mismatch, etcd: Connection, ostraka: Connection) -> Mismatch:
    """Remove ever smaller groups of steps, for as long as the servers still disagree."""
    runs, size = 0, len(mismatch.program)
    while size > 1:
        size = (size + 1) // 2
        end = len(mismatch.program) - 1
        while end > 0 and runs < REDUCTION_RUNS_MAX and not mismatch.is_broken:
            runs += 1
            start = max(0, end - size)
            mismatch = compare(mismatch.program[:start] + mismatch.program[end:], etcd, ostraka) or mismatch
            end = min(start, len(mismatch.program) - 1)
    return mismatch
