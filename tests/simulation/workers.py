"""Runs seeds on several cores, with a bounded queue, and returns the results in order."""

import gc
import multiprocessing
import os
import threading
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from time import process_time

from tests.simulation.subject import Subject
from tests.simulation.tier import Outcome

AHEAD = 16
"""The number of queued runs per process. It keeps the other cores busy during a run that takes ten times longer."""


@dataclass(frozen=True, slots=True)
class Task:
    """The description of a run that is sent to a worker process."""

    subject: Subject
    seed: int


@dataclass(frozen=True, slots=True)
class TaskResult:
    """The outcome of a task, and the CPU time that it took."""

    outcome: Outcome
    cpu_s: float


def run_task(task: Task) -> TaskResult:
    """Run the drawn plan of a task, in this process."""
    began = process_time()
    outcome = task.subject.run(task.subject.draw(task.seed))
    return TaskResult(outcome, process_time() - began)


def run_tasks(tasks: Iterable[Task], processes: int | None, hash_seed: int) -> Generator[TaskResult]:
    """Yield the result of each task in order. Closing the iterator cancels the tasks that have not started.

    The tasks run in `processes` new processes (by default, one per core) with `hash_seed` as the string hash seed. A
    run that depends on hash order then has a different event hash under another `hash_seed`.
    """
    waiting = deque[Future[TaskResult]]()
    remaining = iter(tasks)
    with _string_hash(hash_seed), _pool(processes or os.cpu_count() or 1) as (pool, ahead):
        while True:
            waiting.extend(pool.submit(run_task, task) for task in islice(remaining, ahead - len(waiting)))
            if not waiting:
                return
            yield waiting.popleft().result()


@contextmanager
def _pool(processes: int) -> Iterator[tuple[ProcessPoolExecutor, int]]:
    pool = ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"), _prepare_worker)
    try:
        yield pool, processes * AHEAD
    finally:
        pool.shutdown(cancel_futures=True)


def _prepare_worker() -> None:
    gc.set_threshold(50_000, 5, 5)  # Most objects live until the end of their run.
    _end_with_parent()


def _end_with_parent() -> None:
    """Exit when the parent dies. Otherwise the worker would wait forever and keep its output pipes open."""

    def watch() -> None:
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


@contextmanager
def _string_hash(seed: int) -> Iterator[None]:
    """Set the string hash seed of the processes that are spawned within the block."""
    name = "PYTHONHASHSEED"
    before = os.environ.get(name)
    os.environ[name] = str(seed)
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
