"""`ostraka quota set`, `list` and `remove`."""

import json

import pytest

from ostraka.v1.quota_pb2 import Quota
from ostraka_cli.common.exits import Exit
from tests.cli.fakes import FakeClient, Runner


@pytest.fixture(autouse=True)
def limits(client: FakeClient, monkeypatch: pytest.MonkeyPatch) -> dict[bytes, int]:
    state: dict[bytes, int] = {}

    async def set_quota(prefix: bytes, limit_bytes: int) -> None:
        state[prefix] = limit_bytes

    async def remove_quota(prefix: bytes) -> bool:
        return state.pop(prefix, None) is not None

    async def quotas() -> list[Quota]:
        return [Quota(prefix=key, limit_bytes=n, used_bytes=512, exceeded=n <= 512) for key, n in state.items()]

    for method in set_quota, remove_quota, quotas:
        monkeypatch.setattr(client, method.__name__, method, raising=False)
    return state


@pytest.mark.parametrize(
    ("size", "shown"),
    [(["10GiB"], "10 GiB"), (["10", "GiB"], "10 GiB"), (["1.5gi"], "1.5 GiB"), (["1_000_000"], "1,000,000 bytes")],
)
def test_the_size_is_confirmed_without_rounding(ostraka: Runner, size: list[str], shown: str) -> None:
    assert ostraka("quota", "set", "a/", *size).out.decode() == f'The quota of "a/" is {shown}.\n'


@pytest.mark.parametrize(
    ("size", "why"),
    [("10GB", "write 10GiB"), ("1.5g", "write 1.5GiB"), ("much", "not a valid size"), ("-1", "between")],
)
def test_an_unclear_size_is_explained(ostraka: Runner, limits: dict[bytes, int], size: str, why: str) -> None:
    result = ostraka("quota", "set", "--", "a/", size)
    assert (result.code, why in result.err.decode(), limits) == (Exit.USAGE, True, {})


def test_the_list_shows_the_usage_until_the_quota_is_removed(ostraka: Runner) -> None:
    ostraka("quota", "set", "", "1KiB")
    ostraka("quota", "set", "a/", "0")
    rows = [" ".join(line.split()) for line in ostraka("quota", "list").out.decode().splitlines()[1:]]
    assert rows == ['"" 1 KiB 512 bytes 50% ok', "a/ 0 bytes 512 bytes - exceeded"]
    assert [ostraka("quota", "remove", "a/").code for _ in range(2)] == [Exit.OK, Exit.ABSENT]
    assert [each["limit_bytes"] for each in json.loads(ostraka("quota", "list", "--json").out)] == [1024]
