"""Typed clients, next to the code that an application would write without them."""

import json
from dataclasses import asdict

from pydantic import BaseModel

from bench.survey.catalog import LINEAR, row
from bench.survey.orders import CODEC, Order, order
from bench.survey.side import Side, take
from ostraka import Transaction

PYDANTIC = "pydantic directly"


@row(1000, LINEAR, PYDANTIC)
def put_many(side: Side, count: int) -> None:
    orders = side.client.typed(Order, prefix=side.prefix)
    items = {str(number): order() for number in range(count)}
    with side.writing():
        if side.is_baseline:
            side.client.put_many({f"{side.name}/{key}": CODEC.dump_json(value) for key, value in items.items()})
        else:
            orders.put_many(items)


@row(300, LINEAR, PYDANTIC)
def put_large(side: Side, lines: int) -> None:
    orders = side.client.typed(Order, prefix=side.prefix)
    value = order(lines)
    with side.writing():
        for _ in range(20):
            if side.is_baseline:
                side.put(side.prefix, CODEC.dump_json(value))
            else:
                orders.put("1", value)


@row(300, LINEAR, "json directly")
def put_dict(side: Side, lines: int) -> None:
    documents = side.client.typed(dict, prefix=side.prefix)
    value = asdict(order(lines))
    with side.writing():
        for _ in range(20):
            if side.is_baseline:
                side.put(side.prefix, json.dumps(value).encode())
            else:
                documents.put("1", value)


@row(1000, LINEAR, PYDANTIC)
def range_(side: Side, count: int) -> None:
    orders = side.client.typed(Order, prefix=side.prefix)
    side.fill(side.items(count, CODEC.dump_json(order())))
    with side.reading():
        if side.is_baseline:
            values = [CODEC.validate_json(each.value) for each in side.client.range(prefix=side.prefix)]
            assert len(values) == count
        else:
            assert len(list(orders.range())) == count


class Item(BaseModel, extra="allow"):
    """A class for which pydantic cannot prove that a value has no misspelled member."""

    name: str
    count: int = 1


class Basket(BaseModel):
    items: list[Item]


@row(100, LINEAR, "allow_similar=True")
def range_checking_spelling(side: Side, count: int) -> None:
    baskets = side.client.typed(Basket, prefix=side.prefix, allow_similar=side.is_baseline)
    basket = Basket(items=[Item(name=f"item {number}") for number in range(100)])
    side.fill(side.items(count, basket.model_dump_json().encode()))
    with side.reading():
        take(baskets.range(), count)


@row(20, LINEAR, "one typed client")
def client_per_request(side: Side, count: int) -> None:
    orders = side.client.typed(Order, prefix=side.prefix)
    orders.put("1", order())
    with side.reading():
        for _ in range(count):
            (orders if side.is_baseline else side.client.typed(Order, prefix=side.prefix)).get("1")


@row(20, LINEAR, "a transaction function")
def update(side: Side, count: int) -> None:
    def rewrite(transaction: Transaction) -> None:
        found = transaction.get(side.prefix + b"1")
        assert found is not None
        transaction.put(found.key, CODEC.dump_json(CODEC.validate_json(found.value)))

    orders = side.client.typed(Order, prefix=side.prefix)
    orders.put("1", order())
    with side.writing():
        for _ in range(count):
            if side.is_baseline:
                side.client.transact(rewrite)
            else:
                orders.update("1", lambda value: value or order())
