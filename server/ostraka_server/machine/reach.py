"""The interface that preceded the command table. It remains until its users have been converted."""

from __future__ import annotations

from typing import Any

from ostraka.v1.transaction_pb2 import Part
from ostraka_server.commands.bounds import Bounds, enclosing
from ostraka_server.commands.results import Rejected
from ostraka_server.commands.spans import bounds_of, of_part
from ostraka_server.commands.table import MISSING, SPECS
from ostraka_server.commands.validation import Limits

_BY_TYPE = {spec.request_type: spec for spec in SPECS.values()}


class Reach(Bounds):
    def with_(self, other: Bounds) -> Bounds:
        return enclosing((self, other)) or self


def reach(kind: str, request: Any) -> Bounds | None:
    return SPECS.get(kind, MISSING).bounds(request)


def reach_of_part(part: Part) -> Bounds | None:
    return bounds_of(of_part(part))


def validate(request: Any, limits: Limits) -> Rejected | None:
    return _BY_TYPE.get(type(request), MISSING).validate(request, limits)
