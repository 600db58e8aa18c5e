"""Tests of power loss. Recovery must find all flushed data, may find unflushed data, and finds nothing else."""

from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest

from ostraka_server.replica.disk.log import AcceptorLog, FaultySlot, LogFailed, LogRefused
from ostraka_server.replica.disk.log.format import BLOCK, DATA_AT, MARKS_AT, MAX_RECORDS, SECTOR, digest
from tests import audit
from tests.server.replica.disk.log.memory import MemoryDirectory
from tests.server.replica.disk.log.workload import Contents, PowerLoss, Workload, contents, reopen
from tests.tiers import quick_and_deep, scaled


def run_until_stopped(directory: MemoryDirectory, workload: Workload, *, truncating: bool = False) -> AcceptorLog:
    """Open the log, check its contents, and flush until a fault occurs. Return the log, unless opening it fails."""
    log = reopen(directory)
    workload.check(contents(log))
    with suppress(PowerLoss, LogFailed):
        while True:
            workload.flush(log)
            if truncating:
                workload.truncate(log)
    return log


@pytest.mark.scaled
@pytest.mark.parametrize("truncating", [False, True])
@pytest.mark.parametrize("seed", quick_and_deep(range(12), range(12, 40)))
def test_log_survives_repeated_power_losses(seed: int, truncating: bool) -> None:
    random = Random(seed)
    directory, workload = MemoryDirectory(), Workload(random)
    for _ in range(12):
        directory.fail(random.randint(1, 120), PowerLoss())
        with suppress(PowerLoss):
            run_until_stopped(directory, workload, truncating=truncating)
        directory.crash(random)
    workload.check(contents(reopen(directory)))


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(10))
def test_state_in_memory_matches_the_files(seed: int) -> None:
    workload, log = Workload(Random(seed)), reopen(MemoryDirectory())
    for _ in range(40):
        workload.flush(log)
        workload.truncate(log)
    assert audit.log_differences(log, {}) == []


@pytest.mark.scaled
@pytest.mark.parametrize("flushes", [1, 2, 22])
def test_power_may_fail_at_any_step_and_again_at_any_step_of_the_recovery(flushes: int) -> None:
    """With 22 flushes, the log rolls over to a second segment."""
    for step in _last_steps(flushes):
        for seed in range(3):
            random = Random(seed)
            directory, workload = MemoryDirectory(), Workload(Random(flushes))
            for failing_step in (step, random.randint(1, 8)):
                directory.fail(failing_step, PowerLoss())
                with suppress(PowerLoss):
                    run_until_stopped(directory, workload)
                directory.crash(random)
            log = reopen(directory)
            workload.check(contents(log))
            workload.flush(log)
            workload.check(contents(reopen(directory)))


def _last_steps(flushes: int) -> range:
    directory, workload = MemoryDirectory(), Workload(Random(flushes))
    log = reopen(directory)
    for _ in range(flushes):
        workload.flush(log)
    return range(max(1, directory.steps - 25), directory.steps + 1)


@pytest.mark.scaled
def test_power_may_fail_at_any_step_of_a_truncation() -> None:
    """The truncation moves records, records which segments remain valid, and deletes four segments."""
    directory, _, before = _about_to_truncate()
    log = reopen(directory)
    opened = directory.steps
    log.truncate(1, 29)
    assert directory.list()[0] == "0000000005.segment", directory.list()
    steps, after = directory.steps - opened, contents(reopen(directory))
    assert after.slots[2] == before.slots[2], "the entries of the idle group must be moved"
    for step in range(1, steps + 1):
        for seed in range(scaled(3)):
            directory, log, _ = _about_to_truncate()
            directory.fail(step, PowerLoss())
            with suppress(PowerLoss):
                log.truncate(1, 29)
            directory.crash(Random(seed))
            log = reopen(directory)
            assert contents(log).slots in (before.slots, after.slots)
            log.truncate(1, 30)
            assert contents(reopen(directory)).slots == {1: {}, 2: after.slots[2]}
            assert directory.list()[0] == "0000000005.segment", "the next truncation must finish the deletion"


def test_moved_record_does_not_replace_a_newer_accept() -> None:
    directory, log, _ = _about_to_truncate()
    log.accept(2, 1, (1, 2, 7), b"anew")
    log.truncate(1, 29)
    for each in (log, reopen(directory)):
        assert each.above(2, 0) == [(1, (1, 2, 7), b"anew")]


def _about_to_truncate() -> tuple[MemoryDirectory, AcceptorLog, Contents]:
    directory = MemoryDirectory()
    log = reopen(directory)
    log.accept(2, 1, (1, 1, 7), b"idle")
    for slot in range(1, 31):
        log.accept(1, slot, (1, 1, 7), bytes(8000))
        log.decided(1, slot)
        log.flush()
    return directory, log, contents(reopen(directory))


@pytest.mark.deep
@pytest.mark.parametrize(
    ("entries", "payload"),
    [(2 * MAX_RECORDS + 10, b""), (20, bytes(20_000))],
    ids=["larger than a batch", "starts a new segment"],
)
def test_decided_mark_never_covers_a_missing_entry(entries: int, payload: bytes) -> None:
    """Interrupt a flush at each of its steps."""
    cut = 0
    for step in range(1, 60):
        directory = MemoryDirectory()
        log = reopen(directory)
        for slot in range(1, entries + 1):
            log.accept(1, slot, (1, 1, 7), payload)
        log.decided(1, entries)
        directory.fail(step, PowerLoss())
        with suppress(PowerLoss):
            log.flush()
        directory.crash(Random(step))
        log = reopen(directory)
        decided = log.recovered[1].decided_through if log.recovered else 0
        assert {entry.slot for entry in log.above(1, 0)} >= set(range(1, decided + 1))
        cut += not decided
    assert cut > 5


@pytest.mark.deep
def test_a_promise_is_never_durable_without_the_decided_slots_that_were_written_before_it() -> None:
    """A replica that has entered an epoch can no longer decide the previous one's seal again."""
    opening, partial = (2, 10**9, 0), 0
    for step in range(1, 60):
        directory = MemoryDirectory()
        log = reopen(directory)
        log.accept(1, 1, (1, 1, 7), b"seal")
        log.flush()
        log.promise(1, opening)
        for slot in range(2, 600):
            log.accept(1, slot, opening, b"")
        log.decided(1, 2)
        directory.fail(step, PowerLoss())
        with suppress(PowerLoss):
            log.flush()
        directory.crash(Random(step))
        found = reopen(directory).recovered[1]
        assert found.promised != opening or found.decided_through >= 1
        partial += (found.promised, found.decided_through) == (opening, 1)
    assert partial > 5


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(20))
def test_state_recovered_after_a_disk_error_is_durable(seed: int) -> None:
    """After a failed sync, the page cache has data that is not on disk. A restart must not treat it as durable."""
    random = Random(seed)
    directory, workload = MemoryDirectory(), Workload(random)
    for _ in range(6):
        directory.fail(random.randint(20, 60), OSError(5, "Input/output error"))
        run_until_stopped(directory, workload).close()
        found = contents(reopen(directory))
        workload.check(found)
        directory.crash(random)
        assert contents(reopen(directory)) == found


@pytest.mark.parametrize("step", [1, 2, 3])
def test_every_call_fails_after_a_disk_error_and_no_sync_is_retried(step: int) -> None:
    directory = MemoryDirectory()
    log = reopen(directory)
    log.accept(1, 1, (1, 1, 7), b"")
    opened_after = directory.steps
    directory.fail(step, OSError(5, "Input/output error"))
    calls: list[Callable[[], object]] = [
        log.flush,
        log.flush,
        lambda: log.promise(1, (9, 9, 9)),
        lambda: log.accept(1, 1, (9, 9, 9), b""),
        lambda: log.decided(1, 1),
        lambda: log.read(1, 1, 1, 1),
        lambda: log.above(1, 0),
        lambda: log.read_group(1),
    ]
    for call in calls:
        with pytest.raises(LogFailed, match="Input/output error"):
            call()
    log.close()
    assert directory.steps == opened_after + step, "no disk operation may follow the failed one"


def test_error_while_opening_is_reported() -> None:
    directory = MemoryDirectory()
    directory.fail(1, OSError(28, "No space left on device"))
    with pytest.raises(LogFailed, match="No space left"):
        reopen(directory)


@pytest.mark.parametrize("evidence", ["nothing", "mark and footer", "footer"])
def test_torn_batch_is_dropped_only_without_evidence_that_its_sync_completed(evidence: str) -> None:
    """The same torn bytes are a torn tail after the last sync, but damage before it."""
    directory = MemoryDirectory()
    log = reopen(directory)
    log.accept(1, 1, (1, 1, 7), b"one")
    log.flush()
    segment = directory.open("0000000001.segment")
    blank = segment.read(DATA_AT + BLOCK, SECTOR)
    log.accept(1, 2, (1, 1, 7), bytes(2000))
    log.flush()
    if evidence != "nothing":
        log.accept(1, 3, (1, 1, 7), b"three")
        log.flush()
    if evidence == "footer":
        segment.flip(MARKS_AT[3 % 2], 1)
    segment.write(DATA_AT + BLOCK + SECTOR, blank)
    recovered = reopen(directory).recovered[1]
    if evidence == "nothing":
        assert ([entry.slot for entry in recovered.entries], recovered.faulty) == ([1], ())
    else:
        assert [entry.slot for entry in recovered.entries] == [1, 3]
        assert recovered.faulty == (FaultySlot(2, (1, 1, 7), digest(bytes(2000))),)


@pytest.mark.parametrize("third", ["torn", "whole"])
def test_result_of_a_recovery_holds_for_the_next_recovery(third: str) -> None:
    """A mark that outlived its torn batch must not invalidate the batch that replaces it."""
    directory = MemoryDirectory()
    log = reopen(directory)
    log.accept(1, 1, (1, 1, 7), b"one")
    log.flush()
    segment = directory.open("0000000001.segment")
    blank = segment.read(DATA_AT + BLOCK, SECTOR)
    log.accept(1, 2, (1, 1, 7), b"two")
    log.flush()
    segment.write(DATA_AT + BLOCK, blank)
    log = reopen(directory)
    mark = segment.read(MARKS_AT[0], BLOCK)
    log.accept(1, 2, (1, 2, 7), b"other two")
    log.flush()
    segment.write(MARKS_AT[0], mark)
    if third == "torn":
        segment.write(DATA_AT + BLOCK, blank)
    found = [entry.payload for entry in reopen(directory).recovered[1].entries]
    assert found == ([b"one"] if third == "torn" else [b"one", b"other two"])


@pytest.mark.scaled
@pytest.mark.parametrize("readable", [0, 1])
def test_the_only_readable_mark_outlives_a_power_loss_in_the_recovery(readable: int) -> None:
    for step in range(1, 8):
        for seed in range(8):
            directory = MemoryDirectory()
            log = reopen(directory)
            for slot in range(1, 31):
                log.accept(1, slot, (1, 1, 7), b"a mark of several sectors")
            log.flush()
            directory.open("0000000001.segment").flip(MARKS_AT[1 - readable], 1)
            directory.fail(step, PowerLoss())
            with suppress(PowerLoss):
                reopen(directory)
            directory.crash(Random(seed))
            assert len(reopen(directory).recovered[1].entries) == 30


def test_an_unfinished_segment_is_removed_but_not_for_another_node() -> None:
    directory = MemoryDirectory()
    reopen(directory).close()
    directory.create("0000000002.segment.new", 100)
    with pytest.raises(LogRefused):
        AcceptorLog.open(directory, b"another node")
    assert len(directory.list()) == 2
    reopen(directory)
    assert directory.list() == ["0000000001.segment"]
