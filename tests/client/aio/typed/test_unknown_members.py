"""A typed read-modify-write keeps the stored members that its type does not declare, or raises."""

import json
from dataclasses import dataclass, field, replace

import pytest
from pydantic import BaseModel, model_validator

from ostraka._aio.typed.codec import Codec
from ostraka._aio.typed.origins import Origins
from ostraka._protocol.values import KeyValue
from tests.client.both_clients import done, each_client, entered, run_with


@dataclass(frozen=True)
class Line:
    item: str
    count: int = 1


@dataclass
class Order:
    total: int = 0
    gift: Line | None = None
    lines: list[Line] = field(default_factory=list)
    by_name: dict[str, Line] = field(default_factory=dict)
    extras: frozenset[Line] = frozenset()


def line(item, count=1, **unknown):
    return {"item": item, "count": count, **unknown}


A, B = line("a", note="of a"), line("b", note="of b")
STORED = {"total": 1, "gift": A, "lines": [A, B], "by_name": {"b": B}, "extras": [A], "currency": "GBP"}


def rewritten(kind, stored, change):
    codec, origins = Codec(kind, None), Origins()
    value = origins.decode(codec, KeyValue(b"key", stored.encode(), 1, 1, 1))
    return origins.encode(codec, b"key", change(value)).decode()


@pytest.mark.parametrize(
    ("name", "new", "expected"),
    [
        ("total", lambda old: 2, 2),
        ("gift", lambda old: None, None),
        ("gift", lambda old: replace(old.gift, count=2), A | {"count": 2}),
        ("gift", lambda old: old.lines[1], B),
        ("lines", lambda old: old.lines[::-1], [B, A]),
        ("lines", lambda old: [Line("b"), Line("a")], [B, A]),
        ("lines", lambda old: [Line("c"), *old.lines], [line("c"), A, B]),
        ("lines", lambda old: old.lines[1:], [B]),
        ("lines", lambda old: [Line("a"), Line("b", 2)], [A, B | {"count": 2}]),
        ("by_name", lambda old: {"c": Line("c"), "b": Line("b", 2)}, {"c": line("c"), "b": B | {"count": 2}}),
        ("by_name", lambda old: {"renamed": old.by_name["b"]}, {"renamed": B}),
        ("extras", lambda old: frozenset(), []),
    ],
)
def test_members_stay_with_their_objects(name, new, expected):
    written = rewritten(Order, json.dumps(STORED), lambda old: replace(old, **{name: new(old)}))
    assert json.loads(written) == STORED | {name: expected}


@pytest.mark.parametrize(
    "changes",
    [
        {"lines": [Line("b", 2), Line("a", 2)]},
        {"lines": [Line("b"), Line("c")]},
        {"lines": [Line("a"), Line("c", 2)]},
        {"extras": frozenset([Line("a", 2)])},
    ],
)
def test_an_ambiguous_change_raises(changes):
    with pytest.raises(ValueError, match=rf'{next(iter(changes))}.*unknown="drop"'):
        rewritten(Order, json.dumps(STORED), lambda old: replace(old, **changes))


def test_unknown_numbers_and_texts_are_unchanged():
    stored = '{"item":"é","count":1,"rate":0.12345678901234567890,"more":[1e400,null,true,"\\"ü"]}'
    assert rewritten(Line, "\N{BYTE ORDER MARK}" + stored, lambda old: old) == stored


def test_a_member_that_a_validator_reads_cannot_undo_the_write():
    class Wallet(BaseModel):
        balance: int

        @model_validator(mode="before")
        @classmethod
        def migrate(cls, data):
            return {"balance": data["credit"]} if "credit" in data else data

    assert rewritten(Wallet, '{"credit":1,"new":2}', lambda old: Wallet(balance=5)) == '{"balance":5,"new":2}'


@each_client
def test_every_read_modify_write_keeps_them_and_a_plain_put_does_not(kind):
    async def scenario(client):
        lines = client.typed(Line, prefix="lines/")
        new = Line("a", 2)

        async def after(read):
            async with entered(client.transaction()) as tx:
                await done(read(lines.within(tx)))
                lines.within(tx).put("a", new)

        async def update_within():
            async with entered(client.transaction()) as tx:
                assert await done(lines.within(tx).update("a", lambda old: new)) == new

        async def rename():
            async with entered(client.transaction()) as tx:
                view = lines.within(tx)
                view.put("b", await done(view.get("a")))
                view.delete("a")
                view.put("a", new)

        async def stored_after(write):
            put = await done(client.put("lines/a", json.dumps(A)))
            await done(write(put.revision))
            return (await done(client.get("lines/a"))).json()

        for write in (
            lambda _: lines.update("a", lambda old: new),
            lambda _: lines.put("a", new, if_value=Line("a")),
            lambda revision: lines.put("a", new, if_revision=revision),
            lambda _: after(lambda view: view.get("a")),
            lambda _: after(lambda view: view.get_many(["a"])),
            lambda _: after(lambda view: view.range()),
            lambda _: update_within(),
        ):
            assert await stored_after(write) == A | {"count": 2}

        for write in (
            lambda _: lines.put("a", new),
            lambda _: after(lambda view: None),
            lambda _: client.typed(Line, prefix="lines/", unknown="drop").update("a", lambda old: new),
            lambda _: rename(),
        ):
            assert await stored_after(write) == line("a", 2)
        assert (await done(client.get("lines/b"))).json() == A

    run_with(kind, scenario)


@each_client
def test_a_typed_client_counts_and_reports_expiries(kind):
    async def scenario(client):
        visits = client.typed(int, prefix="visits/")
        assert await done(visits.increment("ada", 2, ttl=600)) == 2
        async with entered(client.transaction()) as tx:
            visits.within(tx).increment("ada")
        assert await done(visits.get("ada")) == 3
        assert 0 < await done(visits.ttl("ada")) <= 600
        with pytest.raises(TypeError, match=r"update\(\)"):
            await done(client.typed(Line).increment("a"))

    run_with(kind, scenario)
