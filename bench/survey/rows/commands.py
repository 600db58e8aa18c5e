"""The command line, next to etcdctl. The times include the start of each process."""

import json
import sys
from collections.abc import Iterable
from pathlib import Path

from bench.survey.catalog import CONSTANT, ETCD, LINEAR, row
from bench.survey.rows.queues import NO_GROUPS, NO_KEYS, fill_groups, start_job
from bench.survey.side import OSTRAKA, VALUE, Side, program, run
from ostraka.testing import Cluster

SHORT_REPETITIONS = 5
INCONCLUSIVE = 11
"""The exit code of `ostraka verify` after a run that is too short for a verdict."""


def _time(side: Side, command: str, etcd_command: str = "", repetitions: int = 1) -> None:
    """Time a command, whose arguments may contain {key}, {prefix}, {name} and {file}."""
    names = {"key": side.keys(1)[0].decode(), "prefix": side.prefix.decode(), "name": side.name, "file": side.file}
    arguments = [word.format(**names) for word in (etcd_command if side.is_etcd else command).split()]
    execute = side.etcdctl if side.is_etcd else side.ostraka
    execute(*arguments, "--help")  # This writes the bytecode files, and fills the page cache.
    with side.writing():
        for _ in range(repetitions):
            execute(*arguments)


def _short(side: Side, keys: int, command: str, etcd_command: str = "") -> None:
    side.fill(side.items(keys))
    _time(side, command, etcd_command or command, SHORT_REPETITIONS)


def _long(side: Side, keys: int, command: str, etcd_command: str = "") -> None:
    side.fill(side.items(keys))
    _time(side, command, etcd_command)


@row(1, CONSTANT, ETCD)
def get(side: Side, keys: int) -> None:
    _short(side, keys, "get {key}")


@row(1, CONSTANT, ETCD)
def put(side: Side, keys: int) -> None:
    _short(side, keys, "put {key} 1")


@row(500, CONSTANT, "put")
def append(side: Side, keys: int) -> None:
    _short(side, keys, "put {key} 1" if side.is_baseline else "append {prefix}log/ 1")


@row(1, CONSTANT, ETCD)
def lock(side: Side, keys: int) -> None:
    _short(side, keys, "lock {name}-lock true")  # etcd would take the row's keys under `{name}/` for holders.


@row(1, CONSTANT, ETCD)
def status(side: Side, keys: int) -> None:
    _short(side, keys, "status", "endpoint status --cluster")


@row(1, CONSTANT, ETCD)
def health(side: Side, keys: int) -> None:
    _short(side, keys, "health", "endpoint health --cluster")


@row(1, CONSTANT, ETCD)
def help_(side: Side, keys: int) -> None:
    _short(side, keys, "--help")


@row(1, CONSTANT, "importing grpcio")
def import_(side: Side, _: int) -> None:
    code = "import grpc" if side.is_baseline else "from ostraka import Client"
    with side.reading():
        for _ in range(SHORT_REPETITIONS):
            run(sys.executable, "-c", code)


@row(3000, LINEAR, ETCD)
def range_(side: Side, keys: int) -> None:
    _long(side, keys, "range --prefix {prefix}", "get --prefix {prefix}")


@row(3000, LINEAR, ETCD)
def range_as_json(side: Side, keys: int) -> None:
    _long(side, keys, "range --prefix {prefix} --json", "get --prefix {prefix} -w json")


@row(3000, LINEAR, ETCD)
def ls(side: Side, keys: int) -> None:
    _long(side, keys, "ls {prefix}", "get --prefix {prefix} --keys-only")


@row(3000, LINEAR, ETCD)
def dump(side: Side, keys: int) -> None:
    _long(side, keys, "dump --prefix {prefix} {file}", "get --prefix {prefix} -w json")


@row(1000, LINEAR, "no TTLs")
def dump_with_ttls(side: Side, keys: int) -> None:
    side.client.put_many(side.items(keys), ttl=None if side.is_baseline else 600)
    _time(side, "dump --prefix {prefix} --keep-ttl {file}")


def _load(side: Side, keys: int, suffix: str, lines: Iterable[str]) -> None:
    if side.is_baseline:
        with side.writing():
            side.fill(side.items(keys))
    else:
        side.file.with_suffix(suffix).write_text("".join(f"{line}\n" for line in lines))
        _time(side, f"load {{file}}{suffix}")


@row(2000, LINEAR, "put_many")
def load_json(side: Side, keys: int) -> None:
    _load(side, keys, ".jsonl", (json.dumps({"key": key.decode(), "value": VALUE.decode()}) for key in side.keys(keys)))


@row(2000, LINEAR, "put_many")
def load_csv(side: Side, keys: int) -> None:
    _load(side, keys, ".csv", ["key,value", *(f"{key.decode()},{VALUE.decode()}" for key in side.keys(keys))])


@row(30, LINEAR, "Queue.run")
def queue_work(side: Side, jobs: int) -> None:
    queue = side.queue(jobs)
    if side.is_baseline:
        with side.writing():
            queue.run(id, burst=True)
    else:
        _time(side, "queue work {name} builtins:id --burst")


@row(500, CONSTANT, NO_GROUPS)
def queue_put_into_a_group(side: Side, earlier: int) -> None:
    side.client.queue(side.name).put_many([VALUE] * earlier, group=None if side.is_baseline else "group")
    options = "" if side.is_baseline else " --group group"
    _time(side, "queue put {name} value" + options, repetitions=SHORT_REPETITIONS)


@row(3, LINEAR, NO_GROUPS)
def queue_work_on_groups(side: Side, groups: int) -> None:
    fill_groups(side, groups)
    _time(side, "queue work {name} builtins:id --burst")


@row(500, CONSTANT, NO_KEYS)
def queue_put_a_successor(side: Side, earlier: int) -> None:
    start_job(side).put_many([VALUE] * earlier)
    options = "" if side.is_baseline else " --dedup-key key"
    _time(side, "queue put {name} value" + options, repetitions=SHORT_REPETITIONS)


@row(30, LINEAR, new_cluster=True)
def queue_list(side: Side, queues: int) -> None:
    for number in range(queues):
        side.client.queue(f"queue{number}").put(VALUE)
    _time(side, "queue list")


@row(3000, LINEAR, ETCD, new_cluster=True)
def check(side: Side, keys: int) -> None:
    _long(side, keys, "check", "endpoint hashkv --cluster")


@row(3000, LINEAR, ETCD, new_cluster=True)
def backup_create(side: Side, keys: int) -> None:
    _long(side, keys, "backup create {file}", "snapshot save {file}")


@row(3000, LINEAR, new_cluster=True)
def backup_verify(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    side.ostraka("backup", "create", side.file)
    _time(side, "backup verify {file}")


@row(3000, LINEAR, new_cluster=True)
def backup_query(side: Side, keys: int) -> None:
    """The command verifies the backup first."""
    side.fill(side.items(keys))
    side.ostraka("backup", "create", side.file)
    with side.reading():
        side.ostraka("backup", "query", side.file, "select count(*) from kv")


@row(3000, CONSTANT, new_cluster=True)
def backup_update_of_10_keys(side: Side, keys: int) -> None:
    side.fill(side.items(keys))
    side.ostraka("backup", "create", side.file)
    side.fill(side.items(10, b"new"))
    _time(side, "backup update {file}")


@row(3000, LINEAR, ETCD, new_cluster=True)
def restore(side: Side, keys: int) -> None:
    """etcd restores three data directories, and does not start nodes on them."""
    if side.is_etcd:
        side.fill(side.items(keys))
        side.etcdctl("snapshot", "save", side.file)
        with side.writing():
            for node in range(3):
                run(program("etcdutl"), "snapshot", "restore", side.file, "--data-dir", Path(f"{side.file}-{node}"))
        return

    with Cluster() as source:
        source.client().put_many(side.items(keys))
        run(*OSTRAKA, f"--endpoints={source.endpoints}", "backup", "create", side.file)
    side.client.delete(everything=True)  # A trial run has no new cluster.
    _time(side, "restore {file}")


@row(100, LINEAR)
def verify_for_3_s(side: Side, rate: int) -> None:
    options = ("--duration=3", f"--rate={rate}", f"--prefix={side.name}/")
    with side.writing():
        run(*OSTRAKA, f"--endpoints={side.nodes.endpoints[0]}", "verify", *options, codes=(0, INCONCLUSIVE))
