"""In generated types, a value is read back as its validators define it, and is rejected if a serializer alters it."""

import re
import traceback
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import PurePosixPath
from random import Random
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    SecretStr,
    model_serializer,
)

from tests.client.aio.typed.shapes import Lower, nested, random_layers
from tests.client.aio.typed.views import read, typed

TYPES_PER_CASE = 12
SECRET = "hunter2"


def text(random):
    return f"A{SECRET}" + "".join(random.choices('aZ9 "\\é東🙂', k=random.randrange(8)))


def fraction(random):
    return random.randrange(10**6) + random.uniform(0.001, 0.004)


def time(random):
    zone = timezone(timedelta(minutes=random.randrange(-700, 700)))
    return datetime(2030, 1, 1, microsecond=random.randrange(1, 1000), tzinfo=zone) + timedelta(random.randrange(999))


def numbers(random):
    return random.sample(range(100), k=random.randrange(3, 9))


def written(kind, function):
    return Annotated[kind, PlainSerializer(lambda value: function(value))]


def same(value):
    return value


def masked(value):
    return f"****{value[-2:]}"


def cents(value):
    return round(value, 2)


@dataclass(frozen=True)
class Card:
    number: written(str, masked)


@dataclass
class Cached:
    note: Annotated[str, Field(exclude=True)] = ""


class Summary(BaseModel):
    details: str = ""

    @model_serializer
    def summarize(self):
        return {}


Joined = Annotated[written(list[Lower], ",".join), BeforeValidator(lambda joined: joined.split(","))]

KEPT = {
    "text": (str, text, same),
    "float": (float, fraction, same),
    "large integer": (int, lambda random: random.getrandbits(90), same),
    "time": (datetime, time, same),
    "set": (set[int], lambda random: set(numbers(random)), same),
    "base64": (Base64Bytes, lambda random: random.randbytes(9), same),
    "other format": (written(UUID, lambda id: id.hex), lambda random: UUID(int=random.getrandbits(128)), same),
    "nothing to round": (written(float, cents), lambda random: cents(fraction(random)), same),
    "normalized": (Lower, text, str.lower),
    "normalized set": (set[Lower], lambda random: {text(random)}, lambda texts: set(map(str.lower, texts))),
    "shortened by a validator": (Annotated[list[int], AfterValidator(lambda xs: xs[:2])], numbers, lambda xs: xs[:2]),
    "also rounded by a validator": (written(Annotated[float, AfterValidator(cents)], cents), fraction, cents),
    "parsed and normalized": (Joined, lambda random: [text(random)], lambda texts: [texts[0].lower()]),
    "excluded": (Cached, lambda random: Cached(text(random)), lambda _: Cached()),
}
"""Each case has a type, a generator of values, and a function that returns what must be read back."""

ALTERED = {
    "masked": (written(str, masked), text),
    "normalized and masked": (written(Lower, masked), text),
    "rounded": (written(float, cents), fraction),
    "decimal as float": (written(Decimal, float), lambda random: Decimal(3 * random.randrange(99) + 1) / 3),
    "no time zone": (written(datetime, lambda at: at.replace(tzinfo=None)), time),
    "no microseconds": (written(datetime, lambda at: at.isoformat(timespec="milliseconds")), time),
    "shortened": (written(list[int], lambda items: items[:2]), numbers),
    "no keys": (written(dict[int, None], lambda _: {}), lambda random: dict.fromkeys(numbers(random))),
    "masked keys": (dict[written(str, masked), int], lambda random: {text(random): 1}),
    "no folder": (written(PurePosixPath, lambda path: path.name), lambda random: PurePosixPath("a", text(random))),
    "no flags": (re.Pattern, lambda random: re.compile(re.escape(text(random)), re.IGNORECASE)),
    "omitted": (Summary, lambda random: Summary(details=text(random))),
    "secret": (SecretStr, lambda random: SecretStr(text(random))),
    "set of secrets": (set[SecretStr], lambda random: {SecretStr(text(random))}),
    "secret keys": (dict[SecretStr, int], lambda random: {SecretStr(text(random)): 1}),
    "set of objects": (frozenset[Card], lambda random: frozenset({Card(text(random))})),
    "undeclared members": (set[Any], lambda random: {time(random)}),
    "wrong type": (int, text),
}


@pytest.mark.deep
@pytest.mark.parametrize("case", KEPT)
def test_a_value_is_read_back_as_its_validators_define_it(case):
    kind, generate, expected = KEPT[case]
    random = Random(case)
    for _ in range(TYPES_PER_CASE):
        shape = nested(kind, random_layers(random))
        view = typed(shape.kind)
        value = generate(random)
        assert shape.unwrap(read(view, view.encode(shape.wrap(value)))) == expected(value)


@pytest.mark.deep
@pytest.mark.parametrize("case", ALTERED)
def test_a_value_that_json_would_alter_is_rejected_and_not_quoted(case):
    kind, generate = ALTERED[case]
    random = Random(case)
    for _ in range(TYPES_PER_CASE):
        shape = nested(kind, random_layers(random))
        view = typed(shape.kind)
        value = shape.wrap(generate(random))

        with pytest.raises((TypeError, ValueError), match="the value cannot be stored") as raised:
            pytest.fail(f"{value} was stored as {view.encode(value)}")
        assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_a_loss_is_found_next_to_a_validator_that_accepts_only_serialized_input():
    with pytest.raises(ValueError, match=r"1\.number: it would be read back with other content"):
        typed(tuple[Joined, Card]).encode((["a", "b"], Card("123456")))


def test_a_validator_may_fill_in_a_random_value_but_not_replace_a_lost_one():
    kind = Annotated[str, AfterValidator(lambda id: id or uuid4().hex)]
    assert typed(kind).encode("") == b'""'
    with pytest.raises(ValueError, match="cannot be stored"):
        typed(written(kind, lambda id: "" if id == "mine" else id)).encode("mine")
