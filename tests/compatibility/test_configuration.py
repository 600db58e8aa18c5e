"""A few settings, and changes of them that break configurations."""

from dataclasses import make_dataclass
from typing import Annotated, Literal

import pytest

from ostraka_server.base.config.settings import About, settings_of
from tests.compatibility.comparison import broken
from tests.compatibility.configuration import described

FIELDS = {
    "name": (Annotated[str, About("Its name.", parse=str)],),
    "size": (Annotated[int, About("Its size.", low=1, high=9)], 5),
    "level": (Annotated[Literal["low", "high"], About("How much.")], "low"),
}


def offer(**changed):
    fields = [(name, *how) for name, how in (FIELDS | changed).items() if how]
    return described(settings_of(make_dataclass("Made", fields)).values())


@pytest.mark.parametrize(
    ("changed", "line"),
    [
        ({"size": None}, "size is gone"),
        ({"size": (Annotated[int, About("Its size.", low=1, high=9)], 6)}, "size: default was 5, is 6"),
        ({"size": (Annotated[int, About("Its size.", low=2, high=9)], 5)}, "size: lowest was 1, is 2"),
        ({"size": (Annotated[int, About("Its size.", low=1, high=8)], 5)}, "size: highest was 9, is 8"),
        ({"level": (Annotated[Literal["low"], About("How much.")], "low")}, "level: choices lacks high"),
    ],
)
def test_a_change_that_breaks_configurations_is_told(changed, line):
    assert broken(offer(), offer(**changed)) == [line]


def test_a_new_key_may_not_be_required():
    zone = Annotated[str, About("Where.", parse=str)]
    assert broken(offer(), offer(zone=(zone, "here"))) == []
    changed = {"zone": (zone,), "size": FIELDS["size"], "level": FIELDS["level"]}
    fields = [("name", *FIELDS["name"]), *((name, *how) for name, how in changed.items())]
    after = described(settings_of(make_dataclass("Made", fields)).values())
    assert broken(offer(), after) == ["a node: needs also zone"]
