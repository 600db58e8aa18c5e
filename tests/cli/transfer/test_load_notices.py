"""`dump` and `load` say what they leave out, and `load` ignores neither an option nor a flaw of its input."""

import os
import sys

import pytest

from ostraka_cli.common.exits import Exit
from tests.client.backup.files import create, row

RECORD = b'{"key":"a","value":"1"}\n'

pytestmark = pytest.mark.usefixtures("without_threads")


def test_both_commands_say_how_to_keep_a_key_whose_ttl_is_unknown(shell, tmp_path):
    dump = str(tmp_path / "dump")
    shell("put a 1 --ttl 600")
    assert b"`ostraka load` will skip 1 key" in shell("dump --at 0s", dump).err

    shell("del a")
    loaded = shell("load", dump)
    assert loaded.code != Exit.OK
    assert b"Load a backup instead, or load again with --drop-ttl" in loaded.err


@pytest.mark.parametrize("option", ["--at 2h", "--cut 1"])
def test_a_dump_is_not_loaded_in_place_of_an_earlier_cut(shell, tmp_path, option):
    (tmp_path / "dump").write_bytes(RECORD)
    loaded = shell(f"load {option}", str(tmp_path / "dump"))
    assert (loaded.code, b"select a cut of a backup" in loaded.err) == (Exit.USAGE, True)
    assert shell.runner.run(shell.client.get("a")) is None


def test_a_dump_is_loaded_from_a_pipe(shell, monkeypatch):
    reader, writer = os.pipe()
    os.write(writer, RECORD)
    os.close(writer)
    with open(reader) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        assert shell("load").code == Exit.OK
    assert shell.runner.run(shell.client.get("a")).text == "1"


@pytest.mark.parametrize("consistent", [True, False])
def test_a_cut_that_was_read_without_a_quorum_is_loaded_with_a_warning(shell, tmp_path, consistent):
    create(tmp_path / "backup", [row(b"a")], consistent=consistent)
    loaded = shell("load", str(tmp_path / "backup"))
    assert (loaded.code, b"may lack recent writes" in loaded.err) == (Exit.OK, not consistent)
