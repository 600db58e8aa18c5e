"""The JSON form of `ostraka top`, which the command line and the status page share."""

from typing import Final

from ostraka.v1.top_pb2 import TopRates, TopResponse, TopRow

TABLES: Final = "users", "hosts", "addresses", "prefixes", "keys"
"""The fields of `TopResponse` that hold rows."""


def top_document(response: TopResponse) -> dict[str, object]:
    """Return the tables as JSON values. Names and keys are text."""
    return {
        "window_ms": response.window_ms,
        "total": _rates(response.total),
        **{table: list(map(_row, getattr(response, table))) for table in TABLES},
        "missing_nodes": list(response.missing_nodes),
        "restricted": response.restricted,
    }


def _row(row: TopRow) -> dict[str, object]:
    details = {"top_user": row.user, "top_address": row.address, "top_prefix": row.prefix, "top_key": row.key}
    return {"name": row.name, **_rates(row.rates), **details}


def _rates(rates: TopRates) -> dict[str, float]:
    return {f"{field.name}_per_s": round(getattr(rates, field.name), 2) for field in TopRates.DESCRIPTOR.fields}
