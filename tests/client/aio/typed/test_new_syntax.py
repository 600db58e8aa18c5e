"""Typed clients understand the aliases of the `type` statement, and `frozendict`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, NewType

import pytest
from pydantic import BaseModel, Field

from ostraka._aio.typed.codec import Codec
from tests.client.aio.typed.views import read, typed

type Count = int
type Positive = Annotated[Count, Field(gt=0)]
type Same[Kind] = Kind
type Noted[Kind] = Annotated[Kind, "note"]
type Name = str
Visits = NewType("Visits", int)
Returns = NewType("Returns", Visits)


@pytest.mark.parametrize(
    "kind", [Count, Positive, Same[int], Noted[Count], Annotated[Count, ""], Same[Returns]], ids=str
)
def test_an_alias_of_int_is_a_counter(kind):
    Codec(kind, None).check_is_counter()


@pytest.mark.parametrize("kind", [Name, Same[bool], Noted[float]], ids=str)
def test_an_alias_of_another_type_is_no_counter(kind):
    with pytest.raises(TypeError, match="increment needs"):
        Codec(kind, None).check_is_counter()


class Limit(BaseModel):
    seats: int = Field(alias="maxSeats")


@dataclass(frozen=True)
class Plan:
    limits: Mapping[str, Limit]
    price: int = 0


def test_a_mapping_may_be_a_frozendict():
    view, plan = typed(Plan), Plan(frozendict(free=Limit(maxSeats=5)))
    assert view.encode(plan) == view.encode(Plan(dict(plan.limits)))
    assert read(view, view.encode(plan)) == plan


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Plan, Plan(frozendict(), "1")), (Plan, Plan(frozendict(free=5))), (Mapping[str, int], frozendict(a="1"))],
    ids=["beside it", "invalid item", "converted item"],
)
def test_a_frozendict_hides_no_wrong_type(kind, value):
    with pytest.raises((TypeError, ValueError), match="cannot be stored"):
        typed(kind).encode(value)
