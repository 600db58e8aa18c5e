"""What `load` does with keys that already exist."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from ostraka.aio import Client
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.formats.records import encode_record
from tests.cli.fakes import Outcome
from tests.cli.in_memory import InMemory

pytestmark = pytest.mark.usefixtures("without_threads")

type Load = Callable[..., Outcome]


@pytest.fixture
def load(shell: InMemory, tmp_path: Path) -> Load:
    """Loads the records of a text such as "a=1 b=2"."""

    def run(pairs: str, options: str = "") -> Outcome:
        file = tmp_path / "records.jsonl"
        file.write_bytes(b"".join(encode_record(*pair.encode().split(b"=")) for pair in pairs.split()))
        return shell(f"load {file} {options}")

    return run


def contents(shell: InMemory) -> str:
    async def read() -> str:
        return " ".join([f"{row.key.decode()}={row.text}" async for row in shell.client.range()])

    return shell.runner.run(read())


def test_a_key_with_another_value_is_listed_and_left_unless_it_is_overwritten(shell: InMemory, load: Load) -> None:
    load("b=new c=3")
    outcome = load("a=1 b=2 c=3", "--json")
    assert outcome.code == Exit.CONDITION_FALSE
    assert outcome.err.count(b"has another value: ") == 1 and b"has another value: b\n" in outcome.err
    assert json.loads(outcome.out).items() >= {"records": 2, "conflicts": 1}.items()
    assert contents(shell) == "a=1 b=new c=3"

    assert load("a=1 b=2 c=3", "--overwrite").code == Exit.OK
    assert contents(shell) == "a=1 b=2 c=3"


def test_a_repeated_load_writes_nothing(shell: InMemory, load: Load) -> None:
    load("a=1 b=2")
    before = shell("range --json").out
    assert load("a=1 b=2").code == Exit.OK
    assert shell("range --json").out == before


@pytest.mark.parametrize("before", ["", "a=1", "a=2", "a=3"])
def test_the_last_record_of_a_key_wins_wherever_an_earlier_load_stopped(
    shell: InMemory, load: Load, before: str
) -> None:
    load(before)
    assert load("a=1 b=1 a=2 a=3").code == Exit.OK
    assert contents(shell) == "a=3 b=1"


def test_a_write_between_two_records_of_a_key_survives(
    shell: InMemory, load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def put_after_another_writer(client: Client, key: bytes, value: bytes, **options: object) -> object:
        if options.get("if_revision"):
            await put(client, key, "theirs")
        return await put(client, key, value, **options)

    put = Client.put
    monkeypatch.setattr(Client, "put", put_after_another_writer)
    assert load("a=1 a=2").code == Exit.CONDITION_FALSE
    assert contents(shell) == "a=theirs"


def test_a_batch_above_the_limit_of_a_transaction_is_stored_one_by_one(
    shell: InMemory, load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ostraka_cli.transfer.load_writer.BATCH_RECORDS", 130)
    pairs = " ".join(f"k{number:03}=v" for number in range(130))
    assert load(pairs).code == Exit.OK
    assert contents(shell) == pairs
