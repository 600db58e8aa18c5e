"""`ostraka backup verify`, `info` and `query`, and `ostraka load` with a backup."""

import gzip
import io
import json
import math
import sys

import pytest

from ostraka._util import extras
from ostraka.backup import query
from ostraka.backup.model import Lease
from ostraka.backup.reader import BackupReader
from ostraka_cli.backup import backup_file
from ostraka_cli.common.exits import Exit
from ostraka_cli.transfer import load, token_floor
from tests.client.backup.files import HIGHEST_ID, append, contents, create, put, row, shop, sql


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shop(tmp_path / "shop.db")


@pytest.fixture(autouse=True)
def no_reader_thread(monkeypatch):
    """Make `load` read in the event loop, because virtual time does not wait for threads."""

    async def directly(work):
        return work()

    monkeypatch.setattr(load, "in_daemon_thread", directly)


def pipe_in(monkeypatch, data):
    stream = io.BytesIO(data)
    stream.name = "<stdin>"
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(stream))


def test_verify_accepts_an_intact_backup_from_a_file_or_a_pipe(ostraka, path, monkeypatch):
    assert ostraka("backup", "verify", "shop.db").out == (
        b"shop.db is intact: 3 cuts; the latest was taken at 2026-03-01T12:32:00.250Z and has 3 keys and 1 lease, "
        b"not confirmed by a second replica (the replicas were not compared)\n"
    )
    pipe_in(monkeypatch, path.read_bytes())
    document = json.loads(ostraka("backup", "verify", "-", "--json").out)
    assert (document["ok"], document["cuts"], document["latest"]["keys"]) == (True, 3, 3)
    assert ostraka.connected_to == []


def test_verify_fails_for_a_damaged_backup(ostraka, path):
    sql(path, "delete from history")
    result = ostraka("backup", "verify", "shop.db", "--json")
    assert (result.code, json.loads(result.out)["ok"]) == (Exit.USAGE, False)
    assert b"Error: shop.db is damaged: the number of keys in cut 1 is 2 instead of 4" in result.err


def test_a_missing_file_is_not_created(ostraka, path):
    result = ostraka("backup", "info", "typo.db")
    assert (result.code, result.err) == (Exit.USAGE, b"Error: cannot read typo.db: No such file or directory\n")
    assert list(contents(path.parent)) == ["shop.db"]


def test_verify_and_info_report_a_stale_cut(ostraka, path):
    create(path, consistent=False, missing=[(b"m\x1b", b"")])
    assert b"lacks all keys from 'm\\x1b'" in ostraka("backup", "verify", "shop.db").err
    assert b"stale: read from one node" in ostraka("backup", "info", "shop.db").out


def test_the_time_that_info_shows_selects_that_cut(ostraka, path):
    *_, second, _ = ostraka("backup", "info", "shop.db").out.decode().splitlines()
    assert second.split() == ["2", "2026-03-01T12:31:00.250Z", "4", "1", "1"]
    document = json.loads(ostraka("backup", "info", "shop.db", "--at", second.split()[1], "--json").out)
    assert (document["cuts"], document["selected"]["cut"], document["source"]["cluster_name"]) == (3, 2, "shop")
    assert ostraka("backup", "info", "shop.db", "--at", "1m", "--cut", "1").code == Exit.USAGE


def test_info_lists_all_cuts_only_on_request(ostraka, path):
    for _ in range(8):
        append(path)
    assert ostraka("backup", "info", "shop.db").out.endswith(b"Use --all to list 1 earlier cut too.\n")
    assert len(json.loads(ostraka("backup", "info", "shop.db", "--all", "--json").out)["listed"]) == 11


@pytest.mark.deep
@pytest.mark.parametrize("table", ["kv", "kv_text"])
def test_query_keeps_text_as_text_in_every_format(ostraka, path, table, monkeypatch):
    create(path, [row(b"a", b"007"), row(b"b", b'{"x":1}', HIGHEST_ID), row(b"c", b"[b]\x1b\0\n"), row(b"d", b"\xff")])
    command = ("backup", "query", "shop.db", f"select key, value, lease from {table} order by key")
    assert [line.split() for line in ostraka(*command).out.splitlines()[1:]] == [
        [b"a", b"007"],
        [b"b", b'{"x":1}', b"%d" % HIGHEST_ID],
        [b"c", rb"[b]\x1b\x00\x0a"],
        [b"d", rb"\xff"],
    ]
    monkeypatch.setattr(query, "PAGE_ROWS", 3)
    assert list(map(json.loads, ostraka(*command, "--json").out.splitlines())) == [
        {"key": "a", "value": "007", "lease": None},
        {"key": "b", "value": '{"x":1}', "lease": str(HIGHEST_ID)},
        {"key": "c", "value": "[b]\x1b\0\n", "lease": None},
        {"key": "d", "value_base64": "/w==", "lease": None},
    ]
    assert ostraka(*command, "--csv").out == (
        b'key,value,lease\r\na,007,\r\nb,"{""x"":1}",%d\r\nc,"[b]\x1b\0\n",\r\nd,\xff,\r\n' % HIGHEST_ID
    )


@pytest.mark.deep
@pytest.mark.parametrize(
    ("statement", "output"),
    [
        ("select :p as a, 2 as a, 1e999 as a_2", b'{"a":"007","a_3":2,"a_2":"inf"}\n'),
        ("select cast(x'ff' as text) as t", b'{"t_base64":"/w=="}\n'),
        ("select value from json_each('[5]')", b'{"value":5}\n'),
        ("select name from pragma_table_info('meta') limit 1", b'{"name":"name"}\n'),
        ("pragma user_version", b'{"user_version":1}\n'),
        ("select * from kv where 0", b""),
    ],
)
def test_query_runs_any_statement_that_reads(ostraka, path, statement, output):
    result = ostraka("backup", "query", "shop.db", statement, "-p", "p", "007", "--json")
    assert (result.code, result.out) == (Exit.OK, output)


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("delete from kv returning key", b"can only be read"),
        ("create temp table t (a)", b"can only be read"),
        ("attach 'other.db' as other", b"can only be read"),
        ("vacuum into 'other.db'", b"can only be read"),
        ("pragma journal_mode = wal", b"can only be read"),
        ("pragma user_version = 2", b"can only be read"),
        ("commit", b"can only be read"),
        ("select 1; delete from kv", b"one statement at a time"),
        ("select * from orders", b"invalid query: no such table: orders"),
        ("select :unset", b"invalid query"),
        ("select '\udcff'", b"not valid UTF-8"),
        ("", b"no result"),
    ],
)
def test_query_rejects_other_statements_and_changes_nothing(ostraka, path, statement, message):
    before = contents(path.parent)
    result = ostraka("backup", "query", "shop.db", statement)
    assert (result.code, result.out) == (Exit.USAGE, b"")
    assert message in result.err
    assert contents(path.parent) == before


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        *((text, f"'{text}") for text in ("=1+1", "+A1", "-2+3", "@SUM(A1)", "\t=1", "\uff1d1")),
        *((text, text) for text in ("-5", "+1.5e3", "a=b", "")),
    ],
)
def test_csv_marks_formulas_as_text_unless_it_is_raw(ostraka, path, text, cell):
    def first_cell(*options):
        result = ostraka("backup", "query", "shop.db", "select :text, -1", "-p", "text", text, "--csv", *options)
        found = result.out.decode().splitlines()[1].removesuffix(",-1")
        assert (b"apostrophe to 1 cell" in result.err and b"--raw" in result.err) == (found != text)
        return found

    assert (first_cell(), first_cell("--raw")) == (cell, text)


@pytest.mark.parametrize("large_bytes", [0, backup_file.LARGE_FILE_BYTES])
def test_a_query_of_a_damaged_backup_needs_no_verify(ostraka, path, monkeypatch, large_bytes):
    monkeypatch.setattr(backup_file, "LARGE_FILE_BYTES", large_bytes)
    sql(path, "update kv set value = cast('lost' as blob) where cut = 2")
    command = "backup", "query", "shop.db", "select value from kv_text where key = 'orders/1'"
    result = ostraka(*command)
    assert (result.code, result.out) == (Exit.USAGE, b"") and b"add --no-verify" in result.err
    assert b"lost" in ostraka(*command, "--no-verify").out


def test_a_query_has_released_the_file_when_its_last_page_is_printed(path):
    with BackupReader(path) as backup:
        pages = query.query(backup, "select * from kv")
        next(pages)
        assert append(path).number == 4


def test_only_the_commands_that_need_sqlite_utils_require_it(ostraka, path, monkeypatch):
    monkeypatch.setattr(extras, "find_spec", lambda module: None if module == "sqlite_utils" else True)
    assert extras.missing(extras.FOR_CLIENTS) is None
    assert ostraka("backup", "query", "shop.db", "select 1").code == Exit.NOT_INSTALLED


def stored(shell):
    return {each["key"]: each["value"] for each in map(json.loads, shell("range --prefix o --json").out.splitlines())}


def test_load_copies_one_prefix_of_the_selected_cut(shell, path, monkeypatch):
    shell("put orders/3 kept")
    assert shell("load shop.db --prefix orders/").code == Exit.OK
    assert stored(shell) == {"orders/1": "paid", "orders/3": "kept"}
    pipe_in(monkeypatch, path.read_bytes())
    result = shell("load --overwrite --prefix orders/ --at 2026-03-01T12:30:30Z")
    assert (result.code, result.err) == (Exit.OK, b"Using cut 1 of 3, taken at 2026-03-01T12:30:00.250Z.\n")
    assert stored(shell) == {"orders/1": "new", "orders/2": "007", "orders/3": "kept"}


def test_a_loaded_key_expires_after_the_time_that_its_lease_had_left(shell, path):
    leases = [Lease(7, 60_000, 5000), Lease(8, 60_000, 5000, of_key=True), Lease(9, 60_000, 0)]
    create(path, [row(b"o1"), row(b"o2", lease=7), row(b"o3", lease=8), row(b"o4", lease=9)], leases)
    assert b"3 keys had a lease" in shell("load shop.db --prefix o").err
    remaining = [shell.runner.run(shell.client.ttl(key)) for key in stored(shell)]
    assert remaining == pytest.approx([math.inf, 5, 5, 0], abs=0.5)


def test_a_loaded_key_joins_its_lease_if_that_still_exists(shell, path):
    lease = int(shell("lease grant 60").out)
    create(path, [row(b"owner", lease=lease)], [Lease(lease, 60_000, 1000)])
    shell("load shop.db --prefix o")
    assert shell.runner.run(shell.client.ttl("owner")) == 60
    shell(f"lease revoke {lease}")
    assert stored(shell) == {}


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("cluster", "options", "floors"),
    [
        ("ab", "", [1009 + token_floor.MARGIN]),
        ("0", "", []),
        ("ab", "--prefix o", []),
        ("ab", "--token-floor 0", []),
        ("0", "--token-floor 5", [5]),
    ],
)
def test_only_a_whole_backup_of_another_cluster_raises_the_token_floor(shell, path, cluster, options, floors):
    create(path, [row(b"o")], meta={"cluster_id": cluster.zfill(16)})
    raised = []

    async def raise_token_floor(floor):
        raised.append(floor)

    shell.client.raise_token_floor = raise_token_floor
    assert (shell(f"load shop.db {options}").code, raised) == (Exit.OK, floors)


@pytest.mark.parametrize("statement", ["update kv set lease = null", "pragma application_id = 0"])
def test_load_writes_nothing_from_a_damaged_or_foreign_database(shell, path, statement):
    sql(path, statement)
    assert (shell("load shop.db --prefix orders/").code, stored(shell)) == (Exit.USAGE, {})


def test_other_formats_have_a_prefix_but_no_cuts(shell, path):
    path.with_name("keys.csv").write_text("key,value\noa,1\nob,2\n")
    assert b"the input is not a backup" in shell("load keys.csv --cut 1").err
    shell("load keys.csv --prefix ob")
    assert stored(shell) == {"ob": "2"}


def test_info_does_not_suggest_that_the_data_is_intact(ostraka, path):
    sql(path, "update kv set value = x'00' where version = 2")
    text = ostraka("backup", "info", "shop.db").out
    assert b"not verified" in text and b"consistent" not in text
    assert json.loads(ostraka("backup", "info", "shop.db", "--json").out)["verified"] is False


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--prefix orders/2", b"the latest cut with such keys is 2, taken at 2026-03-01T12:31:00.250Z; pass --cut 2"),
        ("--prefix new --cut 1", b"pass --cut 4"),
        ("--prefix orders/*", b"not a pattern"),
        ("--prefix typo", b"no other cut"),
    ],
)
def test_load_fails_if_the_cut_has_no_key_with_the_prefix(shell, path, options, remedy):
    append(path, [put(b"new")])
    result = shell(f"load shop.db {options}")
    assert (result.code, result.out, stored(shell)) == (Exit.USAGE, b"", {})
    assert remedy in result.err


def test_load_reports_the_cut_in_json(shell, path):
    assert json.loads(shell("load shop.db --prefix orders/ --cut 2 --json").out)["cut"] == 2


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("data", "options", "code", "message"),
    [
        (b"", "", Exit.OK, b"warning: nothing was loaded, because the input has no records"),
        (b"key,value\na,1\n", "--prefix b", Exit.OK, b"no records with the prefix 'b'"),
        (b"", "--cut 1", Exit.USAGE, b"the input is empty"),
        (b"", "--at 1h", Exit.USAGE, b"the input is empty"),
        (gzip.compress(b"{}", mtime=0), "", Exit.USAGE, b"is compressed: unpack it"),
        (gzip.compress(b"{}", mtime=0), "--cut 1", Exit.USAGE, b"is compressed"),
        (b"PK\x03\x04\x14\0", "", Exit.USAGE, b"save as CSV UTF-8"),
        (b"key,value\na,1\n,2\n", "", Exit.USAGE, b"line 3: the key is empty"),
    ],
)
def test_load_explains_why_it_has_loaded_nothing(shell, path, data, options, code, message):
    path.write_bytes(data)
    result = shell(f"load shop.db {options}")
    assert result.code == code
    assert message in result.err and b"preceding" not in result.err
