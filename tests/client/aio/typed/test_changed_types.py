"""An old and a new version of a type update the same value in turn, as they do during a deployment."""

import dataclasses
import json
from random import Random
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, Field, create_model, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from ostraka import InvalidValue
from tests.client.aio.typed.shapes import nested, random_layers
from tests.client.aio.typed.views import read, typed

PAIRS_PER_CASE = 5

RENAMES = {
    "alias": lambda key: Field(alias=key),
    "validation_alias": lambda key: Field(validation_alias=key),
    "choices": lambda key: Field(validation_alias=AliasChoices(key, "older")),
    "two aliases": lambda key: Field(validation_alias=key, serialization_alias="shown"),
}


def model(fields, config):
    return create_model("Account", __config__=config, **{name: (kind, 0) for name, kind in fields.items()})


def dataclass(fields, config):
    listed = [(name, kind, 0) for name, kind in fields.items()]
    return dataclasses.make_dataclass("Account", listed, namespace={"__pydantic_config__": config})


def typed_dict(fields, config):
    kind = TypedDict("Account", fields, total=False)
    kind.__pydantic_config__ = config
    return kind


@pytest.mark.deep
@pytest.mark.parametrize("rename", RENAMES)
@pytest.mark.parametrize("spell", [str, to_camel])
@pytest.mark.parametrize(
    ("define", "extra"),
    [(model, "allow"), (model, "ignore"), (dataclass, "ignore"), (typed_dict, "allow"), (typed_dict, "ignore")],
)
def test_no_update_is_lost_when_a_field_is_renamed(define, extra, spell, rename):
    config = {"extra": extra, "alias_generator": spell}
    renamed = Annotated[int, RENAMES[rename](spell("old_credit"))]
    kinds = {
        "old_credit": define({"old_credit": int, "login_count": int}, config),
        "new_balance": define({"new_balance": renamed, "login_count": int, "added_field": int}, config),
    }

    random = Random(f"{define.__name__} {extra} {spell.__name__} {rename}")
    for _ in range(PAIRS_PER_CASE):
        layers = random_layers(random)
        shapes = {amount: nested(kind, layers) for amount, kind in kinds.items()}
        views = {amount: typed(shape.kind) for amount, shape in shapes.items()}
        turns = random.choices(list(kinds), k=8)

        stored = views[turns[0]].encode(shapes[turns[0]].wrap(kinds[turns[0]]()))
        expected = 0
        for logins, amount in enumerate(turns):
            value = read(views[amount], stored)
            account = shapes[amount].unwrap(value)
            fields = account if isinstance(account, dict) else vars(account)
            assert (fields.get(amount, 0), fields.get("login_count", 0)) == (expected, logins), stored

            expected = random.choice([0, expected, expected + 100])
            fields.update({amount: expected, "login_count": logins + 1})
            stored = views[amount].encode(value)
            assert f'"{spell("login_count")}":{logins + 1}' in stored.decode()


@pytest.mark.parametrize(
    ("aliases", "config", "keys"),
    [
        ({"alias": "old"}, {}, ["old"]),
        ({"validation_alias": "old"}, {}, ["old", "new"]),
        ({"validation_alias": "old"}, {"extra": "allow"}, ["old"]),
        ({"validation_alias": "old"}, {"extra": "forbid"}, ["new"]),
        ({"validation_alias": AliasChoices("new", "old")}, {}, ["new"]),
        ({"validation_alias": AliasPath("old", 0)}, {}, ["new"]),
        ({"serialization_alias": "other"}, {}, ["new"]),
        ({}, {"alias_generator": AliasGenerator(validation_alias=str.upper)}, ["new"]),
    ],
)
def test_the_keys_of_a_field_that_was_stored_under_its_name(aliases, config, keys):
    view = typed(model({"new": Annotated[int, Field(**aliases)]}, config))
    assert json.loads(view.encode(read(view, b'{"new":3}'))) == dict.fromkeys(keys, 3)


class Account(BaseModel, extra="allow"):
    balance: int = Field(0, validation_alias="credit")


@pytest.mark.parametrize("balance", [0, 7])
def test_a_copy_under_the_name_does_not_overwrite_the_field(balance):
    view = typed(list[Account])
    accounts = read(view, b'[{"credit":105,"balance":100}]')
    assert accounts[0].balance == 105

    accounts[0].balance = balance
    assert json.loads(view.encode(accounts)) == [{"credit": balance}]


def test_a_value_that_an_older_type_has_missed_is_reported():
    assert read(typed(Account), b'{"credit":0,"balance":0}').balance == 0
    with pytest.raises(InvalidValue, match="balance: its alias has the default"):
        read(typed(Account), b'{"credit":0,"balance":100}')


def test_a_field_that_the_constructor_received_by_name_is_stored():
    assert typed(Account).encode(Account(balance=100)) == b'{"credit":100}'


def test_a_field_does_not_overwrite_the_field_from_which_it_is_read():
    class Person(BaseModel):
        name: str
        shown: str = Field(validation_alias="name")

    person = Person(name="Ada")
    person.shown = "A."
    with pytest.raises(ValueError, match="shown: it would be read back with other content"):
        typed(Person).encode(person)


def test_a_validator_that_needs_the_names_still_gets_them():
    class Checked(Account):
        @model_validator(mode="before")
        @classmethod
        def check(cls, fields):
            return {"credit": abs(fields["balance"])}

    assert typed(Checked).encode(Checked(balance=3)) == b'{"balance":3}'


def test_an_older_type_keeps_a_generated_field():
    class Newer(Account):
        id: UUID = Field(default_factory=uuid4)

    value = read(typed(Newer), b'{"credit":1}')
    stored = typed(Account).encode(read(typed(Account), typed(Newer).encode(value)))
    assert read(typed(Newer), stored) == value


@pytest.mark.parametrize("rename", RENAMES)
def test_an_unknown_field_cannot_overwrite_the_field_that_has_its_name_as_an_alias(rename):
    wallet = create_model("Wallet", balance=(int, RENAMES[rename]("credit")), __config__={"extra": "allow"})
    value = wallet(credit=13).model_copy(update={"credit": 101})
    with pytest.raises(ValueError, match=r"balance: it would be read back with other content.*alias"):
        typed(wallet).encode(value)
