"""A typed cache rejects misspelled members, and no reader can change its values."""

import json
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import NamedTuple, NotRequired
from uuid import UUID

import pytest
from pydantic import AliasPath, BaseModel, Field, PrivateAttr, RootModel, model_validator
from typing_extensions import TypedDict

from ostraka import errors
from ostraka._aio.typed.codec import Codec
from ostraka._aio.typed.copies import copier_of


class Checkout(BaseModel):
    enabled: bool = True
    page_size: int = 20


class Tolerant(Checkout, extra="allow"):
    pass


class Aliased(BaseModel):
    enabled: bool = Field(True, alias="isOn")
    inner: Checkout = Field(Checkout(), validation_alias=AliasPath("groups", 0))


class Migrating(BaseModel):
    timeouts: int = 1

    @model_validator(mode="before")
    @classmethod
    def accept_former_name(cls, data):
        return {"timeouts": data["timeout"]} if "timeout" in data else data


@dataclass
class Plain:
    enabled: bool = True


class Dictionary(TypedDict):
    enabled: NotRequired[bool]


def decode(kind, content):
    return Codec(kind, None).decode_setting(json.dumps(content).encode(), b"key")


@pytest.mark.parametrize("kind", [Checkout, Tolerant, Plain, Dictionary, Checkout | None, RootModel[Checkout]], ids=str)
@pytest.mark.parametrize("member", ["enabeld", "ENABLED", "en_ab-l ed", "enable", "enabl", "neabeld", "xenabledx"])
def test_a_misspelled_member_is_invalid(kind, member):
    with pytest.raises(errors.InvalidValue, match=f"'{member}' is unknown, and 'enabled' is missing"):
        decode(kind, {member: False})


@pytest.mark.parametrize(
    ("kind", "content", "problem"),
    [
        (Checkout, {"pageSize": 1}, "'page_size' is missing"),
        (list[Checkout], [{}, {"enabeld": False}], "1: the member 'enabeld'"),
        (dict[int, tuple[Plain]], {"7": [{"enabeld": False}]}, "7.0: the member 'enabeld'"),
        (Aliased, {"is_on": False}, "'isOn' is missing"),
        (Aliased, {"groups": [{"enabeld": False}]}, "inner: the member 'enabeld'"),
    ],
)
def test_the_error_locates_a_misspelling(kind, content, problem):
    with pytest.raises(errors.InvalidValue, match=problem):
        decode(kind, content)


@pytest.mark.parametrize(
    ("kind", "content", "value"),
    [
        (Checkout, {"provider": "acme"}, Checkout()),
        (Checkout, {"enab": False}, Checkout()),
        (Checkout, {"enabled": False, "enabled2": True}, Checkout(enabled=False)),
        (Aliased, {"enabled": False}, Aliased(isOn=False)),
        (Migrating, {"timeout": 5}, Migrating(timeouts=5)),
        (dict[str, bool], {"enabeld": False}, {"enabeld": False}),
    ],
    ids=["added or retired", "three edits", "both are stored", "name of an alias", "migrated", "no fields"],
)
def test_any_other_unknown_member_is_valid(kind, content, value):
    assert decode(kind, content) == value


# -- copies


class Color(Enum):
    RED = 1


class Pair(NamedTuple):
    first: object
    second: object = 0


class Frozen(BaseModel, frozen=True):
    content: object


class WithPrivate(BaseModel, frozen=True):
    _notes: list = PrivateAttr(default_factory=list)


@dataclass(frozen=True, slots=True)
class Record:
    content: object = field(default_factory=list)


IMMUTABLE = [1, "a", None, Decimal(1), Color.RED, datetime(2030, 1, 1, tzinfo=UTC), UUID(int=1), Path("a")]


@pytest.mark.parametrize("wrap", [lambda part: part, Pair, Record, lambda part: Frozen(content=frozenset([part]))])
def test_an_immutable_value_is_shared(wrap):
    assert [copier_of(wrap(value)) for value in IMMUTABLE] == [None] * len(IMMUTABLE)


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([1], list.clear),
        ({1}, set.clear),
        (deque([1]), deque.clear),
        ({"a": [{"b": [1]}]}, lambda value: value["a"][0]["b"].clear()),
        (Pair([1]), lambda value: value.first.clear()),
        (Record([1]), lambda value: value.content.clear()),
        (Plain(), lambda value: setattr(value, "enabled", False)),
        ([Checkout()], lambda value: setattr(value[0], "enabled", False)),
        (Frozen(content=[1]), lambda value: value.content.clear()),
        (RootModel[list[int]]([1]), lambda value: value.root.clear()),
        (Tolerant(notes=[1]), lambda value: value.notes.clear()),
        (WithPrivate(), lambda value: value._notes.append(1)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_change_of_one_copy_affects_no_other(value, change):
    copier = copier_of(value)
    changed = copier()
    assert changed == value
    change(changed)
    assert changed != copier() == value
