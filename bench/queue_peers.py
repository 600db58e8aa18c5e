"""The queues that `bench.queues` compares with Ostraka's: rq on Redis, and a SKIP LOCKED loop on PostgreSQL.

Each peer has one server, which syncs every write but does not replicate it.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module, metadata

from bench import queue_workers
from bench.clusters import NotStarted
from bench.comparison import Sample
from bench.queue_workers import VALUE, handle

RQ = "rq"

_PACKAGES = {"rq": "rq", "redis-py": "redis", "psycopg": "psycopg"}
_TAKE = "SELECT id, value FROM jobs ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"


def versions() -> dict[str, str]:
    """Return the versions of the peers' Python packages. Raises NotStarted if one is missing."""
    try:
        return {name: metadata.version(package) for name, package in _PACKAGES.items()}
    except metadata.PackageNotFoundError as error:
        raise NotStarted(f"The Python package {error.name} is not installed. Run `make tools`.") from None


def measure_rq(url: str, processes: int, jobs: int) -> Sample:
    """Fill a queue of rq, and empty it with worker processes. As in the other queues, no results are stored."""
    with import_module("redis").from_url(url) as connection:
        connection.flushall()
        queue = import_module("rq").Queue(connection=connection)
        queue.enqueue_many([queue.prepare_data(handle, (VALUE,), result_ttl=0) for _ in range(jobs)])
    return queue_workers.drain(partial(_rq_worker, url), processes, jobs)


@contextmanager
def _rq_worker(url: str) -> Iterator[Callable[[], object]]:
    """Use `SimpleWorker` without a log line for each job. The default class is slower, because it forks for each."""
    with import_module("redis").from_url(url) as connection:
        worker = import_module("rq").SimpleWorker(["default"], connection=connection)
        yield partial(worker.work, burst=True, logging_level="WARNING")


def measure_postgresql(url: str, processes: int, jobs: int) -> Sample:
    """Fill a new table, which has no dead rows of earlier rounds, and empty it with worker processes."""
    with import_module("psycopg").connect(url, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS jobs")
        connection.execute("CREATE TABLE jobs (id bigserial PRIMARY KEY, value bytea NOT NULL)")
        connection.execute("INSERT INTO jobs (value) SELECT %s FROM generate_series(1, %s::int)", (VALUE, jobs))
        connection.execute("ANALYZE jobs")
    return queue_workers.drain(partial(_postgresql_worker, url), processes, jobs)


@contextmanager
def _postgresql_worker(url: str) -> Iterator[Callable[[], object]]:
    """Use one transaction for each job, so that the job of a worker that dies is delivered again."""

    def work() -> None:
        while row := connection.execute(_TAKE).fetchone():
            job_id, value = row
            handle(value)
            connection.execute("DELETE FROM jobs WHERE id = %s", (job_id,))
            connection.commit()

    with import_module("psycopg").connect(url) as connection:
        yield work
