"""What each kind of process reads from a typed cache, with and without a file, under each single and double fault.

An earlier process has saved the value `SAVED`, which has since been changed to `STORED`. The faults then begin.
"""

from contextlib import suppress
from itertools import combinations
from pathlib import Path

import pytest

from ostraka import errors
from ostraka._aio.cache.fallback import CHECK_S
from tests.client.aio.cache.saved_states import file_at
from tests.client.aio.lifecycle.stage import FROZEN, RECOVERY_S, AsyncioStage, Stage, ThreadsStage, in_child
from tests.client.blocking.threads import needs_fork
from tests.rigs.transport.real_node import ADDRESS

KEY = "switches/payouts"
DEFAULT, RECOVERED, SAVED, STORED, LATER = range(5)

FAULTS = [
    "recovery",
    "empty cluster",
    "typo",
    "compaction",
    "outage",
    "denied permission",
    "rejected credentials",
    "lost file",
    "damaged file",
    "frozen nodes",
]
"""The faults, in the order in which they begin."""
COMBINATIONS = [faults for count in (1, 2) for faults in combinations(FAULTS, count)]
PROCESSES = [
    pytest.param(ThreadsStage, "forked", marks=needs_fork, id="threads-forked"),
    *(
        pytest.param(stage, process, id=f"{name}-{process}")
        for name, stage in {"threads": ThreadsStage, "asyncio": AsyncioStage}.items()
        for process in ("running", "new", "new in the background")
    ),
]


def expected(faults: tuple[str, ...], *, is_new: bool, has_file: bool) -> int | type[Exception]:
    """Return the value that a read must return during the faults, or the error that it must raise."""
    has_copy = has_file and not {"lost file", "damaged file"} & set(faults)
    last_valid = (SAVED if has_copy else None) if is_new else STORED

    if "outage" in faults:
        return last_valid or errors.Retryable
    if "rejected credentials" in faults:
        return errors.Unauthenticated
    if "denied permission" in faults:
        return errors.PermissionDenied
    if "typo" in faults:
        return last_valid or errors.InvalidValue
    if "empty cluster" in faults:
        return (last_valid or DEFAULT) if has_file else DEFAULT
    return RECOVERED if "recovery" in faults else STORED


def begin(fault: str, cluster, path: Path) -> None:
    match fault:
        case "recovery":  # The cluster keeps its id and skips revisions, and the key has an older version.
            cluster.replace()
            cluster.id -= 1
            cluster.put(KEY, str(RECOVERED))
            for _ in range(10):
                cluster.put("~", "")
            cluster.compact()
            cluster.heal()
        case "empty cluster":
            cluster.replace()
            cluster.heal()
        case "typo":
            cluster.put(KEY, "3O")
        case "compaction":
            cluster.disconnect()
            cluster.put("~", "")
            cluster.compact()
            cluster.heal()
        case "outage":
            cluster.disconnect()
        case "denied permission":
            cluster.deny_permission()
        case "rejected credentials":
            cluster.reject_credentials()
        case "lost file":
            path.unlink(missing_ok=True)
        case "damaged file":
            path.write_bytes(b"ostraka-cache 0")


class Scenario:
    """One row of the table."""

    def __init__(self, stage: Stage, process: str, faults: tuple[str, ...], path: Path, *, has_file: bool) -> None:
        self.stage = stage
        self.process = process
        self.faults = faults
        self.path = path
        self.has_file = has_file
        self.cache = None

    def put(self, value: int) -> None:
        self.stage.do(self.stage.cluster.put, KEY, str(value))

    def start(self, client) -> None:
        view = client.typed(int, prefix="switches/", codec=(str, int))
        in_background = self.process == "new in the background"
        file = self.path if self.has_file else None
        self.cache = None
        self.cache = self.stage.call(view.cache, start_in_background=in_background, fallback_file=file, timeout=3)
        if in_background and not self.has_file and isinstance(self.stage, AsyncioStage):
            self.stage.pass_time(0.5)  # Neither its start nor its reads wait.

    def read(self) -> int:
        return self.cache.get("payouts", DEFAULT)

    def run(self) -> None:
        self.put(SAVED)
        self.start(self.stage.client)
        assert self.read() == SAVED
        if self.process.startswith("new"):
            self.stage.call(self.cache.close)
        self.put(STORED)
        self.stage.pass_time(0.5)

        if self.process == "forked":
            in_child(self.stage, self.check_faults)
        else:
            self.check_faults()

    def check_faults(self) -> None:
        stage = self.stage
        with stage.in_one_step():
            for fault in self.faults:
                stage.do(begin, fault, stage.cluster, self.path)

        is_new = self.process.startswith("new")
        client = stage.new_client(ADDRESS, *(FROZEN if "frozen nodes" in self.faults else ()))
        try:
            if is_new:
                self.start(client)
            else:
                stage.pass_time(RECOVERY_S)
            outcome = self.read()
        except errors.OstrakaError as error:
            outcome = error
        wanted = expected(self.faults, is_new=is_new, has_file=self.has_file)
        assert isinstance(outcome, wanted) if isinstance(wanted, type) else outcome == wanted

        # After the faults, the process and the file have the cluster's value, and the file has it before any change.
        stage.recover()
        if self.cache is None:
            self.start(client)
        stage.pass_time(CHECK_S)
        with suppress(errors.InvalidValue):
            self.check_file(self.read())
        self.put(LATER)
        stage.pass_time(0.5)
        assert (self.read(), self.cache.current) == (LATER, True)
        self.check_file(LATER)

    def check_file(self, value: int) -> None:
        if self.has_file:
            entry = file_at(self.path, (b"switches/", b"switches0")).read().entries.get(KEY.encode())
            assert (DEFAULT if entry is None else int(entry.value)) == value


@pytest.mark.scaled
@pytest.mark.parametrize("faults", COMBINATIONS, ids=" and ".join)
@pytest.mark.parametrize("has_file", [True, False], ids=["file", "no file"])
@pytest.mark.parametrize(("kind", "process"), PROCESSES)
def test_a_read_returns_the_last_valid_value_or_raises(kind, process, has_file, faults, tmp_path):
    with kind() as stage:
        Scenario(stage, process, faults, tmp_path / "switches.cache", has_file=has_file).run()


@pytest.mark.deep
@pytest.mark.parametrize("has_file", [True, False], ids=["file", "no file"])
@pytest.mark.parametrize(("kind", "process"), [each for each in PROCESSES if not each.values[1].startswith("new")])
def test_by_default_a_process_keeps_its_value_until_its_own_cluster_returns(kind, process, has_file, tmp_path):
    def check() -> None:
        cluster = stage.cluster
        own = cluster.node, cluster.id
        stage.do(begin, "empty cluster", cluster, scenario.path)
        scenario.put(DEFAULT)
        stage.pass_time(RECOVERY_S + CHECK_S)
        assert (scenario.read(), scenario.cache.current) == (STORED, False)
        scenario.check_file(STORED)

        stage.do(cluster.disconnect)
        cluster.node, cluster.id = own
        scenario.put(LATER)
        stage.recover()
        assert (scenario.read(), scenario.cache.current) == (LATER, True)

    with kind(follow_new_cluster=False) as stage:
        scenario = Scenario(stage, process, (), tmp_path / "switches.cache", has_file=has_file)
        scenario.check_faults = check
        scenario.run()
