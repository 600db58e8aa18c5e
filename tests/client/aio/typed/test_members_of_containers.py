"""Unknown and misspelled members are noticed in the items of a range, of a list and of a TypedDict."""

import json
from dataclasses import dataclass

import pytest
from typing_extensions import TypedDict

from ostraka import errors
from tests.client.aio.typed.views import read, typed
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards


@dataclass(frozen=True)
class Line:
    item: str
    count: int = 1


class Order(TypedDict):
    gift: Line


FIRST = {"item": "a", "count": 1, "note": "first"}
SECOND = FIRST | {"note": "second"}


@virtual_time
async def test_an_item_of_a_range_keeps_its_members_under_another_key_and_an_invalid_one_can_be_replaced(clock):
    async with over_shards(clock) as client:
        await client.put_many({"invalid": "{", "valid": json.dumps(FIRST)})
        async with client.transaction() as tx:
            lines = client.typed(Line).within(tx)
            _, valid = await lines.range()
            lines.put("copy", valid.value)
            lines.put("invalid", Line("b"))

        stored = {row.key: row.json() async for row in client.range()}
        assert stored == {b"copy": FIRST, b"invalid": {"item": "b", "count": 1}, b"valid": FIRST}


@virtual_time
async def test_a_copy_of_a_list_item_continues_the_equal_item_that_is_no_longer_in_the_list(clock):
    async with over_shards(clock) as client:
        await client.put("lines", json.dumps([FIRST, SECOND]))
        await client.typed(list[Line]).update("lines", lambda old: [old[0], Line("a")])
        assert (await client.get("lines")).json() == [FIRST, SECOND]


@virtual_time
async def test_a_change_to_a_container_whose_items_have_no_place_raises(clock):
    async with over_shards(clock) as client:
        await client.put("lines", json.dumps({"a": FIRST}))
        lines = client.typed(dict[str, Line] | frozenset[Line])
        with pytest.raises(ValueError, match='unknown="drop"'):
            await lines.update("lines", lambda old: frozenset([Line("a", 2)]))


def test_a_misspelled_member_below_a_typed_dict_is_rejected():
    with pytest.raises(errors.InvalidValue, match="cuont"):
        read(typed(Order), b'{"gift": {"item": "a", "cuont": 2}}')


@pytest.mark.parametrize("unknown", ["Keep", True, None])
def test_an_invalid_choice_does_not_silently_drop_the_members(unknown):
    with pytest.raises(ValueError, match='unknown must be "keep" or "drop"'):
        typed(Line, unknown=unknown)
