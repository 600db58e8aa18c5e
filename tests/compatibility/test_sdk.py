"""A small module, and changes of it that break programs or do not."""

import sys

import pytest

from tests.compatibility import sdk
from tests.compatibility.comparison import broken

MODULE = '''
import functools
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Literal, NamedTuple
from google.protobuf.empty_pb2 import Empty

__all__ = ["TIMEOUT", "Client", "Code", "Failure", "How", "Late", "Put", "Refused", "Row", "field", "from_wire"]

TIMEOUT = 5.0
How = Literal["fast", "safe"] | int

class Row(NamedTuple):
    key: bytes
    value: bytes

class Failure(Exception):
    final: bool = False
    def __init__(self, why: str) -> None:
        self.why = why

class Late(Failure):
    """Again later."""

class Refused(Late):
    """Never again."""

class Code(Enum):
    OK = 0

class _Field:
    def __gt__(self, other: object) -> bool:
        return True

def field() -> _Field:
    return _Field()

def from_wire(message: Empty) -> int:
    return 0

@dataclass
class Put:
    key: bytes | str
    prev: bool = False

class Client:
    def __enter__(self) -> Client:
        return self

    async def get(self, key: bytes, at: int | None = None, *, how: How = "safe") -> Row | None:
        """A row."""

    async def count(self, prefix: bytes = b"") -> int:
        return 0

    @functools.wraps(count)
    def count_now(self, *args: object) -> object:
        return 0

    @property
    def address(self) -> str:
        return ""
'''


@pytest.fixture
def offered(tmp_path, monkeypatch):
    """What a text offers as the module `ostraka_made_up`: its public names, or those given."""

    def offered(text, names=None):
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        folder.mkdir()
        (folder / "ostraka_made_up.py").write_text(text)
        monkeypatch.syspath_prepend(folder)
        monkeypatch.delitem(sys.modules, "ostraka_made_up", raising=False)
        return sdk.offered(names or sdk.public_names(["ostraka_made_up"]))

    yield offered
    sys.modules.pop("ostraka_made_up", None)


def broken_by(offered, old, new):
    """What breaks where the module has `new` in place of `old`."""
    assert MODULE.count(old) == 1
    before = offered(MODULE)
    after = offered(MODULE.replace(old, new), sdk.names_of(before))
    return [line.replace("ostraka_made_up.", "") for line in broken(before, after)]


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        ("class Code(", "class Codes(", ["Code is gone", "ostraka_made_up: names lacks Code"]),
        ("async def get(", "def get(", ["Client.get(): awaited was true, is false"]),
        ("at: int | None = None, ", "", ["Client.get(at) is gone"]),
        ("at: int | None = None", "at: int | None = 1", ["Client.get(at): default was null, is 1"]),
        ("at: int | None = None", "at: int = None", ["Client.get(at): takes lacks None"]),
        ("at: int | None = None, *", "*, at: int | None = None", ["Client.get(at): given lacks as argument 2"]),
        ("how: How", "zone: str, how: How", ["Client.get(): needs also zone"]),
        ("-> Row | None", "-> bytes | None", ["Client.get(): gives also bytes"]),
        ('prefix: bytes = b""', "", ["Client.count(prefix) is gone", "Client.count_now(prefix) is gone"]),
        ('"fast", "safe"', '"safe"', ["Client.get(how): takes lacks 'fast'", "How: one of lacks 'fast'"]),
        ("value: bytes", "value: bytes; lease: int = 0", ["Row: unpacks to was key, value, is key, value, lease"]),
        ("prev: bool = False", "prev: bool = True", ["Put(prev): default was false, is true"]),
        ("key: bytes | str", "key: bytes", ["Put(key): takes lacks str"]),
        ("TIMEOUT = 5.0", "TIMEOUT = 6.0", ["TIMEOUT: value was 5.0, is 6.0"]),
        ("OK = 0", "OK = 1", ["Code.OK: value was 0, is 1"]),
        ("self.why = why", "self.reason = why", ["Failure.why is gone", "Late.why is gone", "Refused.why is gone"]),
        ("class Refused(Late)", "class Refused(Failure)", ["Refused: bases lacks Late"]),
        ("__enter__", "enter", ["Client: operators lacks __enter__"]),
        ("__gt__", "__ge__", ["field(): operators lacks __gt__"]),
        ("address(self) -> str", "address(self) -> int", ["Client.address: gives also int"]),
    ],
)
def test_a_change_that_breaks_programs_is_told(offered, old, new, lines):
    assert broken_by(offered, old, new) == lines


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("get(self, key: bytes", "get(self, key: bytes | str"),
        ("how: How", "limit: int = 0, how: How"),
        ('"fast", "safe"', '"fast", "safe", "wild"'),
        ("-> Row | None", "-> Row"),
        ("from_wire(message: Empty)", "of_bytes(data: bytes)"),
        ("TIMEOUT = 5.0", "TIMEOUT = 5.0; SIZE = 1"),
        ("OK = 0", "OK = 0; FAILED = 1"),
        ("key: bytes | str", "key: str | bytes"),
        ("prev: bool = False", "prev: bool = False; lease: int = 0"),
    ],
)
def test_a_change_that_breaks_nothing(offered, old, new):
    assert broken_by(offered, old, new) == []


def test_where_a_name_is_defined_does_not_matter(offered, monkeypatch, tmp_path):
    before = offered(MODULE)
    (tmp_path / "ostraka_elsewhere.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    assert broken(before, offered("from ostraka_elsewhere import *", sdk.names_of(before))) == []
