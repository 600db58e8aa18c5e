"""The outcome of a request: the API's reply message, or a rejection."""

from typing import NamedTuple

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Reply


class Rejection(NamedTuple):
    """The fields of an error that are compared."""

    reason: Reason.ValueType
    compact_revision: int = 0
    key: bytes = b""
    number: int = 0


Outcome = Reply | Rejection

INVALID = Rejection(Reason.INVALID)


class Rejected(Exception):
    """Aborts a request without changing the state."""

    def __init__(self, rejection: Rejection) -> None:
        self.rejection = rejection
