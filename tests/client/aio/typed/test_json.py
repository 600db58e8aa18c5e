"""What the codecs store, read and reject."""

import copy
import json
import math
import pickle
import sys
import traceback
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, SecretStr, field_serializer, field_validator
from pydantic.alias_generators import to_camel

from ostraka import InvalidValue, Permanent
from ostraka._aio.typed.codec import Codec
from tests.client.aio.typed.views import read, typed


@dataclass
class User:
    name: str
    score: float | None = None


@dataclass
class Admin(User):
    level: int = 1


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, extra="allow")
    first_name: str = ""


class WrittenAlias(BaseModel):
    count: int = Field(0, serialization_alias="total")


class Renamed(BaseModel):
    count: int = Field(0, validation_alias="old")


class Login(BaseModel):
    password: SecretStr


class StoredLogin(Login):
    @field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value()


class Measurement(BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="strings", ser_json_bytes="base64", val_json_bytes="base64")
    value: float
    data: bytes = b"\xff"


class HalfBase64(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64")
    data: bytes


class Computed(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)
    at: datetime

    @pydantic.computed_field
    def year(self) -> int:
        return self.at.year


class Box[Content](BaseModel):
    content: Content
    note: str | None = Field(None, exclude=True)
    _hits: int = PrivateAttr(0)


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (User, User("Zoë 東京 🙂"), '{"name":"Zoë 東京 🙂","score":null}'),
        (dict[str, Any], {"ключ": [1, None, True]}, '{"ключ":[1,null,true]}'),
        (Any, 2**70 + 1, "1180591620717411303425"),
        (float, 1512060373.222988, "1512060373.222988"),
        (Decimal, Decimal("1.10"), '"1.10"'),
        (str, "123", '"123"'),
        (int | None, None, "null"),
        (dict[int, UUID], {1: UUID(int=0)}, '{"1":"00000000-0000-0000-0000-000000000000"}'),
        (datetime, datetime(2030, 1, 2, 3, 4, 5, 6), '"2030-01-02T03:04:05.000006"'),
        (datetime, datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=5.5))), '"2030-01-02T00:00:00+05:30"'),
        (Camel, Camel(firstName="Ada"), '{"firstName":"Ada"}'),
        (list[WrittenAlias], [WrittenAlias(count=3)], '[{"count":3}]'),
        (Renamed, Renamed(old=3), '{"old":3,"count":3}'),
        (StoredLogin, StoredLogin(password="x"), '{"password":"x"}'),
        (Measurement, Measurement(value=math.inf), '{"value":"Infinity","data":"_w=="}'),
        (Computed, Computed(at=datetime(2030, 1, 2, tzinfo=UTC)), '{"at":"2030-01-02T00:00:00Z"}'),
    ],
)
def test_a_value_is_stored_as_plain_json_and_read_back(kind, value, stored):
    view = typed(kind)
    assert view.encode(value).decode() == stored
    assert read(view, stored.encode()) == value


@pytest.mark.parametrize(
    ("kind", "value", "error", "message"),
    [
        (User, None, TypeError, "an update function must return the new value"),
        (User, {"name": "Ada"}, TypeError, "Expected `User`"),
        (User, User(7), TypeError, "Expected `str`"),
        (Camel, Renamed(), (TypeError, ValueError), "as Camel"),
        (Annotated[int, Field(gt=0)], 0, ValueError, "greater than 0"),
        (float, math.nan, ValueError, "JSON has no NaN"),
        (list[User], [User("Ada", math.inf)], ValueError, "0.score: JSON cannot represent inf"),
        (dict[str, User], {"a": Admin("Ada")}, ValueError, "a: this Admin would be read back as User"),
        (Login, Login(password="x"), ValueError, "password: pydantic would store the secret as asterisks"),
        (dict[str, Any], {"at": datetime(2030, 1, 1)}, ValueError, "at: this datetime would be read back as str"),
        (Camel, Camel(other=math.nan), ValueError, "other: JSON cannot represent nan"),
        (Any, {1: "a"}, ValueError, "its keys would be read back differently"),
        (Any, object(), TypeError, "unknown type"),
        (HalfBase64, HalfBase64(data=b"a"), ValueError, "val_json_bytes"),
        (bytes, b"\xff", TypeError, "invalid utf-8"),
    ],
)
def test_a_value_that_would_not_be_read_back_is_rejected(kind, value, error, message):
    with pytest.raises(error, match=message):
        typed(kind).encode(value)


@pytest.mark.parametrize(
    ("kind", "validator", "value"),
    [
        (int, lambda cents: cents * 100, 1),
        (Decimal, lambda price: price * 2, Decimal(1)),
        (str, lambda password: f"hash({password})", "hunter2"),
        (datetime, lambda at: at + timedelta(hours=1), datetime(2030, 1, 1)),
        (list[str], lambda tags: [*tags, "new"], []),
        (set[int], lambda numbers: {each + 1 for each in numbers}, {1}),
        (dict[str, int], lambda fields: {f"x-{key}": each for key, each in fields.items()}, {"a": 1}),
        (int, lambda cents: pydantic.TypeAdapter(Annotated[int, Field(lt=10)]).validate_python(cents) * 100, 1),
    ],
)
def test_a_value_that_every_read_would_change_is_rejected(kind, validator, value):
    view = typed(dict[str, Annotated[kind, pydantic.AfterValidator(validator)]])
    with pytest.raises(ValueError, match=r"field: .*idempotent") as raised:
        view.encode({"field": value})
    assert "hunter2" not in str(raised.value)


def test_differences_that_lose_nothing_are_accepted():
    repeated_hour = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert typed(datetime).encode(repeated_hour) == b'"2030-10-27T02:30:00+01:00"'
    assert typed(Any).encode({"a": (1, 2)}) == b'{"a":[1,2]}'
    assert typed(Annotated[str, pydantic.StringConstraints(to_lower=True)]).encode("A") == b'"A"'
    assert math.isnan(read(typed(Measurement), typed(Measurement).encode(Measurement(value=math.nan))).value)

    lower = Annotated[str, pydantic.StringConstraints(to_lower=True)]
    assert typed(dict[lower, set[lower]]).encode({"A": {"B"}}) == b'{"A":["B"]}'

    box = Box(content=1, note="not stored")
    box._hits = 3
    assert typed(Box[int]).encode(box) == b'{"content":1}'


def test_values_of_other_programs_and_of_other_versions_are_read():
    assert read(typed(User), b'\xef\xbb\xbf{ "name": "Zo\\u00eb", "added": 1 }\r\n') == User("Zoë")
    assert read(typed(Renamed), b'{"old":3}').count == 3

    view = typed(Camel)
    assert view.encode(read(view, b'{"first_name":"Ada","added":1}')) == b'{"firstName":"Ada","added":1}'


@pytest.mark.parametrize(
    "data", [b"", b"\xff", b"null", b"[" * 10_000, b'{"name":["hunter2"]}', b"hunter2", pickle.dumps(User("hunter2"))]
)
def test_an_invalid_value_names_its_key_and_does_not_reveal_its_content(data):
    with pytest.raises(InvalidValue, match="the value of key b'users/ada' is not a valid User") as raised:
        read(typed(User), data)

    assert isinstance(raised.value, Permanent) and isinstance(raised.value, ValueError)
    assert raised.value.key == copy.deepcopy(raised.value).key == b"users/ada"
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (User, {"password": "hunter2"}, "Expected `User`, but got dict"),
        (User, User("Ada", "hunter2"), "Expected `float`, but got str"),
        (User, User(["]), input_type=x]\nhunter2"]), "Expected `str`, but got list"),
        (list[int | User], ["hunter2"] * 9, r"and \d+ more"),
        (Camel, User("hunter2"), "as Camel"),
        (Annotated[str, pydantic.PlainSerializer(lambda text: float(text))], "hunter2", "<lambda>`: ValueError"),
        (Annotated[str, pydantic.AfterValidator(lambda text: int(text))], "hunter2\\", "invalid literal"),
        (Annotated[Cat | Dog, Field(discriminator="kind")], Cat.model_construct(kind="hunter2"), "cannot be stored"),
    ],
)
def test_the_error_for_a_rejected_value_does_not_quote_it(kind, value, message):
    with pytest.raises((TypeError, ValueError), match=message) as raised:
        typed(kind).encode(value)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_the_error_for_many_invalid_fields_is_short():
    with pytest.raises(InvalidValue, match=r"list\[int\]: 0: .*; 2: .*; and 997 more"):
        read(typed(list[int]), json.dumps([None] * 1000).encode())


def test_any_exception_of_a_validator_or_a_codec_is_an_invalid_value():
    class Careless(BaseModel):
        name: str

        @field_validator("name")
        @classmethod
        def look_up(cls, name):
            return {}[name]

    with pytest.raises(InvalidValue, match="KeyError"):
        read(typed(Careless), b'{"name":"x"}')
    with pytest.raises(InvalidValue, match="ZeroDivisionError"):
        read(typed(int, codec=(str, lambda data: 1 // 0)), b"1")


def test_a_custom_codec_replaces_json():
    view = typed(int, codec=(hex, lambda data: int(data, 16)))
    assert view.encode(255) == b"0xff"
    assert read(view, b"0xff") == 255

    with pytest.raises(TypeError, match="must return bytes or str, not int"):
        typed(int, codec=(int, int)).encode(1)
    with pytest.raises(TypeError, match="a pair of functions"):
        typed(int, codec=json)


@dataclass
class Incomplete:
    part: Undefined  # noqa: F821  # The test needs an undefined name.


@pytest.mark.parametrize("kind", [KeyboardInterrupt, "users/", User("Ada"), Incomplete])
def test_an_unsupported_type_is_rejected_immediately(kind):
    with pytest.raises(TypeError, match="cannot be stored as JSON: use a dataclass"):
        typed(kind)


@pytest.mark.parametrize("version", [None, "2.10.6"])
def test_a_missing_or_old_pydantic_is_reported_with_the_extra(monkeypatch, version):
    monkeypatch.delitem(sys.modules, "ostraka._aio.typed.json.codec", raising=False)
    if version is None:
        monkeypatch.setitem(sys.modules, "pydantic", None)
    else:
        monkeypatch.setattr(pydantic.version, "VERSION", version)

    with pytest.raises(ImportError, match=r"pip install 'ostraka\[pydantic\]'"):
        typed(Literal["a"])


@pytest.mark.parametrize(
    ("kind", "data", "rule"),
    [
        (str, b"EUR", "a string in double quotes"),
        (str, b"NO", "a string in double quotes"),
        (Literal["EUR", "USD"], b"'EUR'", "a string in double quotes"),
        (bool, b"True", "a boolean as true or false"),
        (bool, b"off", "a boolean as true or false"),
        (int | None, b"None", "None as null"),
        (int, b"three", None),
        (int, b"True", None),
    ],
)
def test_the_error_for_text_that_is_not_json_says_how_json_spells_it(kind, data, rule):
    with pytest.raises(InvalidValue, match=rule or r"Invalid JSON: [^(]*$") as raised:
        Codec(kind, None).decode(data, b"key")
    assert kind is not str or data.decode() not in str(raised.value)
