"""Tests the `ostraka queue` commands that inspect and change jobs, against a real node in memory."""

import json
import logging
import os
import socket
import sys

import pytest


@pytest.fixture
def mail(shell):
    """A queue whose jobs 1 to 4 are failed, running, ready and delayed."""
    queue = shell.client.queue("mail/out", ttl=3600, max_deliveries=1)

    async def fill():
        for value in (b"bad\x1b\xff", b"busy", b"x" * 100):
            await queue.put(value)
        await (await queue.take(0)).release(error="no\nroute")
        return await queue.take(0)

    running = shell.runner.run(fill())
    assert shell("queue put mail/out soon --delay 1h --dedup-key k").out == b"4\n"
    yield queue
    del running


def states(shell):
    return {job["id"]: job["state"] for job in json.loads(shell("queue jobs mail/out --json").out)["jobs"]}


def test_list_counts_the_jobs_of_each_queue(shell, mail):
    shell("queue put mail later --delay 5m")
    shell.advance(150)
    assert [line.split() for line in shell("queue list").out.decode().splitlines()] == [
        ["QUEUE", "READY", "RUNNING", "DELAYED", "FAILED", "OLDEST"],
        ["mail", "0", "0", "1", "0", "-"],
        ["mail/out", "1", "1", "1", "1", "2", "min"],
    ]
    (counts,) = json.loads(shell("queue list mail/out --json").out)["queues"]
    assert counts.pop("oldest_age") == pytest.approx(150, abs=1)
    assert (counts.pop("waiting"), counts.pop("blocked_groups")) == (0, 0)
    assert counts == {"name": "mail/out", "ready": 1, "running": 1, "delayed": 1, "failed": 1}


def test_a_blocked_group_is_listed_with_the_command_that_continues_it(shell):
    for value in "ab":
        shell(f"queue put mail/out {value} --group orders/17")

    async def fail():
        await (await shell.client.queue("mail/out").take(0)).fail("no")

    shell.runner.run(fail())
    listed = shell("queue list")
    assert [line.split()[-1] for line in listed.out.decode().splitlines()] == ["WAITING", "1"]
    assert shell("queue jobs mail/out --state waiting").out.split()[-1] == b"orders/17"
    assert json.loads(shell("queue show mail/out 2 --json").out)["group"] == "orders/17"

    shell(listed.err.decode().partition("run: ostraka ")[2])
    assert states(shell) == {1: "ready", 2: "waiting"} and not shell("queue list").err
    assert shell("queue purge mail/out --state waiting").out == b"deleted 1 job\n"


def test_a_put_with_the_key_of_a_running_job_is_new(shell):
    shell("queue put mail hello --dedup-key k")

    async def take():
        return await shell.client.queue("mail", ttl=3600).take(0)

    _running = shell.runner.run(take())
    printed = [json.loads(shell("queue put mail hello --dedup-key k --json").out) for _ in range(2)]
    assert printed == [{"job": 2, "new": True}, {"job": 2, "new": False}]


def test_jobs_are_listed_and_shown_safely(shell, mail):
    assert shell("queue put mail/out again --dedup-key k").out == b"4\n"
    assert states(shell) == {1: "failed", 2: "running", 3: "ready", 4: "delayed"}
    listed = shell("queue jobs mail/out --limit 3")
    assert rb"bad\x1b\xff" in listed.out and b"x" * 60 + b"..." in listed.out and b"more jobs follow" in listed.err
    shown = shell("queue show mail/out 1").out
    assert rb"value:      bad\x1b\xff" in shown and rb"error:      no\nroute" in shown
    assert json.loads(shell("queue show mail/out 4 --json").out)["key"] == "k"
    assert shell("queue show mail/out 5").code == 1


def test_a_running_job_is_shown_with_its_worker(shell, mail):
    worker = f"{socket.gethostname()}:{os.getpid()}"
    heading, row = shell("queue jobs mail/out --state running").out.decode().splitlines()
    assert (heading.split()[-1], row.split()[-1]) == ("WORKER", worker)
    assert b"WORKER" not in shell("queue jobs mail/out --state ready").out
    assert [job["worker"] for job in json.loads(shell("queue jobs mail/out --json").out)["jobs"]] == [
        None,
        worker,
        None,
        None,
    ]
    assert f"worker:     {worker}" in shell("queue show mail/out 2").out.decode()


def test_put_tells_whether_a_job_with_a_key_is_new(shell):
    printed = [json.loads(shell("queue put mail hello --dedup-key k --json").out) for _ in range(2)]
    assert printed == [{"job": 1, "new": True}, {"job": 1, "new": False}]


def test_retry_and_purge_change_only_the_chosen_jobs(shell, mail):
    assert shell("queue retry mail/out --all --json").out == b'{"retried":1}\n'
    partly = shell("queue purge mail/out 2 3")
    assert (partly.code, partly.out) == (1, b"deleted 1 job\n")
    assert states(shell) == {1: "ready", 2: "running", 4: "delayed"}
    assert shell("queue retry mail/out 4 4") == (0, b"retried 1 job\n", b"")
    assert shell("queue purge mail/out --state ready").out == b"deleted 2 jobs\n"
    assert states(shell) == {2: "running"}


def test_a_purge_at_a_position_keeps_the_jobs_that_have_failed_since(shell, mail):
    position = shell("position").out.decode().strip()

    async def fail():
        await (await mail.take(0)).release(error="later")

    shell.runner.run(fail())
    assert shell(f"queue purge mail/out --state failed --revision {position}").out == b"deleted 1 job\n"
    assert states(shell) == {2: "running", 3: "failed", 4: "delayed"}


@pytest.mark.parametrize(
    "line",
    [
        "purge q --state failed --revision 5",
        "retry q",
        "retry q 1 --all",
        "purge q",
        "purge q 1 --state failed",
        "purge q --state running",
        "show q 0",
    ],
)
def test_an_unclear_selection_is_rejected(ostraka, client, line):
    assert (ostraka("queue", *line.split()).code, client.calls) == (2, [])


@pytest.fixture
def modules(tmp_path, monkeypatch):
    """A current directory with modules for `queue work`. The command's changes to the process are undone."""
    (tmp_path / "queue_tasks.py").write_text(
        "async def parse(job): job.json()\nasync def reject(job): await job.fail('rejected')\nLIMIT = 1\n"
    )
    (tmp_path / "broken_tasks.py").write_text("import missing_dependency\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(logging, "basicConfig", lambda **options: None)
    yield
    sys.modules.pop("queue_tasks", None)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("options", "state"), [("", "delayed"), ("--max-deliveries 1", "failed"), ("--backoff 0 0", "failed")]
)
def test_work_runs_a_function_and_retries_with_a_backoff_by_default(shell, modules, options, state):
    shell("queue put mail/out invalid")
    shell("queue put mail/out 2")
    assert shell(f"queue work mail/out queue_tasks:parse --burst {options}").code == 0
    assert states(shell) == {1: state}


@pytest.mark.deep
@pytest.mark.parametrize("options", ["", "--type builtins:str"])
def test_work_adds_periodic_jobs(shell, modules, options):
    every = "--every", "366d", '"sweep"', "--every", "17 4 29 7 * UTC", '"report"'
    for _ in range(2):
        assert shell(f"queue work mail/out queue_tasks:reject --burst {options}", *every).code == 0
    (job,) = json.loads(shell("queue jobs mail/out --json").out)["jobs"]
    assert (job["value"], job["error"]) == ('"sweep"', "rejected")


@pytest.mark.deep
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("queue_tasks.parse", b"as in tasks:send_email"),
        ("absent.tasks:parse", b"there is no module absent.tasks"),
        ("queue_tasks:send", b"does not define send"),
        ("queue_tasks:LIMIT", b"must be a function"),
        ("broken_tasks:send", b"No module named 'missing_dependency'"),
        ("queue_tasks:parse --backoff 5 1", b"shortest <= longest"),
        ("queue_tasks:parse --every 10ms sweep", b"at least 1 second"),
        ("queue_tasks:parse --every sweep 1h", b"sweep"),
    ],
)
def test_work_explains_a_wrong_argument(shell, modules, arguments, message):
    outcome = shell(f"queue work mail {arguments} --burst")
    assert outcome.code == 2
    assert message in outcome.err
