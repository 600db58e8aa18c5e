"""Names the fields of an old version of a row, which the server keeps in a plain tuple."""

from typing import NamedTuple


class PastRow(NamedTuple):
    """A `PastFields` with named fields."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    end_revision: int
