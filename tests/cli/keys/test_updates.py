"""Tests conditions, counters, expiry and reads of several keys against a real node in memory."""

import json

import pytest


def test_a_put_if_absent_writes_only_once(shell):
    assert shell("put k one --if-absent").code == 0
    outcome = shell("put k two --if-absent")
    assert outcome == (8, b"", b"Error: the condition --if-absent was false; nothing was changed\n")
    assert shell("get k").out == b"one\n"


@pytest.mark.parametrize(("write", "result"), [("put k new", b"new\n"), ("del k", b"")])
@pytest.mark.parametrize("field", ["value", "mod_revision"])
def test_a_conditional_write_needs_the_current_value_or_revision(shell, write, result, field):
    option = "--if-value" if field == "value" else "--if-revision"
    assert shell(write, option, "7").code == 8
    shell("put k first")
    stale = str(json.loads(shell("get k --json").out)[field])
    shell("put k second")
    current = str(json.loads(shell("get k --json").out)[field])
    assert shell(write, option, stale, "--json")[:2] == (8, b'{"applied":false}\n')
    assert shell("get k").out == b"second\n"
    outcome = shell(write, option, current, "--json", "--prev")
    assert (outcome.code, json.loads(outcome.out)["applied"]) == (0, True)
    assert b'"value":"second"' in outcome.out
    assert shell("get k").out == result


@pytest.mark.parametrize("write", ["put k new", "del k"])
def test_an_empty_value_is_still_a_condition(shell, write):
    assert shell(write, "--if-value", "").code == 8
    shell("put k old")
    assert shell(write, "--if-value", "").code == 8
    shell("put k", "")
    assert shell(write, "--if-value", "").code == 0


def test_increment_prints_the_new_value(shell):
    assert shell("increment n") == (0, b"1\n", b"")
    assert shell("increment n --by -5").out == b"-4\n"
    assert shell(f"increment n --by {2**63 - 1} --json").out == b'{"value":"9223372036854775803"}\n'


@pytest.mark.parametrize("value", ["many", str(2**63 - 1)])
def test_a_failed_increment_changes_nothing(shell, value):
    shell("put n", value)
    assert shell("increment n")[:2] == (4, b"")
    assert shell("get n").out.decode() == f"{value}\n"


def test_an_increment_beyond_a_bound_has_its_own_exit_code(shell, tmp_path):
    def in_transaction(line):
        (tmp_path / "txn").write_text(f"\n{line}\n")
        return shell("txn", str(tmp_path / "txn"))

    assert shell("increment n --by 9 --max 9").out == b"9\n"
    for run in shell, in_transaction:
        for options in "--by -10 --min 0", "--min -1 --max 9":
            code, out, error = run(f"increment n {options}")
            assert (code, out) == (8, b"")
            assert b"is 9" in error
        assert run("increment n --min 1 --max 0").code == 2
    assert shell("get n").out == b"9\n"


def test_an_increment_does_not_extend_the_window(shell):
    shell("increment n --ttl 1min")
    assert shell("increment n --ttl 1h").out == b"2\n"
    assert 59 <= int(shell("ttl n").out) <= 61


def test_ttl_distinguishes_missing_permanent_and_expiring_keys(shell):
    assert shell("ttl k") == shell("ttl k --json") == (1, b"", b"")
    shell("put k v")
    assert shell("ttl k") == (0, b"none\n", b"")
    assert shell("ttl k --json").out == b'{"remaining":null}\n'
    assert shell("expire k 90") == (0, b"updated\n", b"")
    assert json.loads(shell("ttl k --json").out)["remaining"] == pytest.approx(90, abs=1)
    assert shell("expire k --never --json") == (0, b'{"exists":true}\n', b"")
    assert (shell("ttl k").out, shell("get k").out) == (b"none\n", b"v\n")


def test_expire_does_not_create_a_key(shell):
    assert shell("expire k 90").code == 1
    assert shell("expire k --never --json")[:2] == (1, b'{"exists":false}\n')
    assert shell("get k").code == 1


def test_only_keep_ttl_keeps_the_expiry(shell):
    shell("put k one --ttl 60")
    shell("put k two --keep-ttl")
    assert (shell("get k").out, shell("ttl k").out.strip().isdigit()) == (b"two\n", True)
    shell("put k three")
    assert shell("ttl k").out == b"none\n"


def test_get_lists_several_keys_in_the_given_order(shell):
    shell("put a 1")
    shell("put z 2")
    shell("split m")
    outcome = shell("get z a")
    assert outcome.code == 0
    assert [line.split()[:2] for line in outcome.out.splitlines()] == [[b"KEY", b"VALUE"], [b"z", b"2"], [b"a", b"1"]]
    assert shell("get z missing a --keys-only") == (1, b"z\na\n", b"")
    assert [json.loads(line)["value"] for line in shell("get a z --json").out.splitlines()] == ["1", "2"]
    assert shell("get missing absent") == (1, b"", b"")


def test_get_reads_several_keys_in_the_past(shell):
    shell("put a 1")
    revision = shell("put b 2").out.split()[-1].decode()
    shell("del a")
    assert shell("get a b --keys-only --revision", revision) == (0, b"a\nb\n", b"")


def test_ping_reports_the_response_time(shell):
    outcome = shell("ping")
    assert (outcome.code, outcome.out.startswith(b"response in ")) == (0, True)
    assert 0 <= json.loads(shell("ping --json").out)["seconds"] < 5


def test_a_transaction_increments_and_sets_expiries(shell, tmp_path):
    file = tmp_path / "txn"
    file.write_text(
        "then:\nincrement n --by -2 --ttl 1min\nput a 1 --ttl 90\nput b 2 --keep-ttl\n"
        "expire c 2min\nexpire d --never\nexpire missing 5\n"
    )
    for line in ("put b 1 --ttl 30", "put c 1", "put d 1 --ttl 30"):
        shell(line)
    results = json.loads(shell("txn --json", str(file)).out)["results"]
    assert results[0] == {"increment": {"value": "-2"}}
    assert results[3:] == [{"expire": {"exists": exists}} for exists in (True, True, False)]
    remaining = [json.loads(shell("ttl --json", key).out)["remaining"] for key in "nabcd"]
    assert remaining == pytest.approx([60, 90, 30, 120, None], abs=1)
    last_words = [line.split()[-1] for line in shell("txn", str(file)).out.splitlines()[2:]]
    assert (last_words[0], last_words[3:]) == (b"-4", [b"updated", b"updated", b"absent"])


@pytest.mark.parametrize(
    "line",
    [
        "increment n --by 1.5",
        f"increment n --by {2**63}",
        "increment n --ttl 0",
        "put k v --ttl soon",
        "put k v --ttl 5 --keep-ttl",
        "expire k",
        "expire k 0",
        "expire k 5 --never",
    ],
)
def test_invalid_arguments_are_rejected_by_the_command_and_in_a_transaction(ostraka, client, tmp_path, line):
    (tmp_path / "txn").write_text(f"then:\n{line}\n")
    assert (ostraka(*line.split()).code, ostraka("txn", str(tmp_path / "txn")).code, client.calls) == (2, 2, [])


@pytest.mark.parametrize(
    "line",
    [
        "put k v --if-absent --if-value old",
        "put k v --if-revision 0",
        "put k v --keep-ttl --lease 7",
        "del k --if-value old --if-revision 7",
        "del --prefix k --if-value old",
        "del --prefix k --paged --if-revision 7",
        "del k --range-end l --if-revision 7",
        "get a b --count",
        "get a b --range-end c",
        "get a b --limit 1",
    ],
)
def test_contradictory_options_are_rejected(ostraka, client, line):
    assert (ostraka(*line.split()).code, client.calls) == (2, [])
