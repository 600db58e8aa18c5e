"""Generates nested types, and builds and takes apart their values without the codec."""

import dataclasses
from collections import deque
from collections.abc import Callable
from operator import attrgetter, itemgetter
from typing import Annotated, Any, NamedTuple

import pydantic
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict


class Shape(NamedTuple):
    """A type that contains one inner value, with functions that add and remove everything around that value."""

    kind: Any
    wrap: Callable
    unwrap: Callable


def _model(kind, **config):
    model = pydantic.create_model("Model", __config__=config, the_part=(kind, ...), other_part=(int, 1))
    return Shape(model, lambda part: model.model_construct(the_part=part), attrgetter("the_part"))


def _root_model(kind):
    model = pydantic.create_model("Root", __base__=pydantic.RootModel, root=(kind, ...))
    return Shape(model, model.model_construct, attrgetter("root"))


def _dataclass(kind, compare=True, **options):
    record = dataclasses.make_dataclass("Record", [("part", kind, dataclasses.field(compare=compare))], **options)
    return Shape(record, record, attrgetter("part"))


def _typed_dict(kind):
    class Fields(TypedDict):
        part: kind

    return Shape(Fields, lambda part: {"part": part}, itemgetter("part"))


Lower = Annotated[str, pydantic.StringConstraints(to_lower=True)]

LAYERS = [
    _model,
    lambda kind: _model(kind, alias_generator=to_camel, extra="allow"),
    _root_model,
    _dataclass,
    lambda kind: _dataclass(kind, eq=False),
    lambda kind: _dataclass(kind, compare=False),
    lambda kind: _dataclass(kind, namespace={"__eq__": lambda self, other: True}),
    _typed_dict,
    lambda kind: Shape(list[kind], lambda part: [part], itemgetter(0)),
    lambda kind: Shape(deque[kind], lambda part: deque([part]), itemgetter(0)),
    lambda kind: Shape(dict[int, kind], lambda part: {7: part}, itemgetter(7)),
    lambda kind: Shape(list[kind | None], lambda part: [None, part], itemgetter(1)),
    lambda kind: Shape(tuple[Lower, kind], lambda part: ("NOT NORMALIZED", part), itemgetter(1)),
    lambda kind: Shape(dict[Lower, kind], lambda part: {"KEY": part}, lambda whole: next(iter(whole.values()))),
]


def random_layers(random):
    return random.choices(LAYERS, k=random.randrange(4))


def nested(kind, layers):
    """Return the shape that surrounds a type with layers, the first of which is the outermost."""
    if not layers:
        return Shape(kind, lambda part: part, lambda whole: whole)

    inner = nested(kind, layers[1:])
    outer = layers[0](inner.kind)
    return Shape(outer.kind, lambda part: outer.wrap(inner.wrap(part)), lambda whole: inner.unwrap(outer.unwrap(whole)))
