"""`ostraka ls` and `ostraka history`."""

import json
import os
import re

from ostraka_cli.keys import browsing


def documents(outcome):
    return [json.loads(line) for line in outcome.out.splitlines()]


def test_ls_prints_whole_names_that_other_commands_accept(shell):
    for key in ("a/b/c", "a/d", "user:1:name", os.fsdecode(b"\xff/1")):
        shell("put", key, "value")

    assert shell("ls") == (0, b"a/\nuser:1:name\n\xff/\n", b"")
    assert shell("ls", os.fsdecode(b"\xff/")).out == b"\xff/1\n"
    assert shell("ls -d : user:").out == b"user:1:\n"
    assert shell("ls --limit 1").out == b"a/\n"
    assert shell("ls none") == (0, b"", b"")
    assert shell("ls --delimiter", "").code == 2
    assert documents(shell("ls a/ --json")) == [
        {"key": "a/b/", "is_folder": True},
        {"key": "a/d", "is_folder": False, "mod_revision": 3, "version": 1, "lease": None},
    ]


def test_history_prints_puts_and_deletes_newest_first(shell, monkeypatch):
    shell("put k one")
    shell("put k", "two\n")
    shell("del k")

    printed = shell("history k")
    text = re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", "T", printed.out.decode())
    rows = [" ".join(line.split()) for line in text.splitlines()[1:]]
    assert (rows, printed.err) == (["4 T delete", r"3 T put 2 two\x0a", "2 T put 1 one"], b"")
    assert shell("history k --limit 1").err == b""

    monkeypatch.setattr(browsing, "TABLE_ROWS", 1)
    assert [each.get("value") for each in documents(shell("history k --json"))] == [None, "two\n", "one"]


def test_history_reports_a_compaction_and_a_missing_key(shell):
    for line in ("put k one", "put k two", "compact --all"):
        shell(line)

    printed = shell("history k --json")
    assert documents(printed) == [{"kind": "put", "value": "two", "revision": 3, "version": 2, "time": None}]
    assert b"compacted" in printed.err
    assert shell("history never")[:2] == (1, b"")


def test_history_reports_a_compaction_before_a_key_was_created_again(shell):
    for line in ("put k one", "del k", "put other 1", "compact --all", "put k two"):
        shell(line)

    assert shell("history k").err == b"The history before revision 4 has been compacted.\n"


def test_a_pipe_gets_one_line_for_each_key(shell):
    shell("put", "a\r\nb", "value")

    assert shell("ls").out == b"a\\x0d\\x0ab\n"


def test_a_pipe_gets_a_long_history_as_one_table(shell, monkeypatch):
    for line in ("put k one", "put k two", "compact --all", "del k", "put k three"):
        shell(line)
    whole = shell("history k")

    monkeypatch.setattr(browsing, "TABLE_ROWS", 1)
    assert shell("history k") == whole
