"""Derives the limits that a raised `etcd.request_bytes_max` depends on, so that this one setting is enough."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from ostraka_server.config.sections import Etcd, KiB, Limits, Paxos

RESTORABLE_BYTES: Final = 4000 * KiB
"""The size of a value and two keys that always fits into a request of the SDK, and therefore of a restore."""


def derived_limits(values: Mapping[str, Any]) -> dict[str, int]:
    """Return the dependent limits by dotted key. Those among the given `values` are returned unchanged.

    No limit is lowered, and none is raised beyond what the given ones allow, so a valid configuration stays valid.
    """
    wanted = values.get("etcd.request_bytes_max", 0)
    defaults = Limits()
    if wanted <= Etcd().request_bytes_max:
        return {}

    window = values.get("paxos.window_bytes", Paxos().window_bytes)
    in_flight = values.get("limits.calls_in_flight_bytes_max", defaults.calls_in_flight_bytes_max)
    request = values.get("limits.request_bytes_max", max(defaults.request_bytes_max, min(wanted, window, in_flight)))

    key = values.get("limits.key_bytes_max", defaults.key_bytes_max)
    row = min(request - 1, values.get("limits.range_response_bytes_max", request))
    largest = min(wanted, row - key, RESTORABLE_BYTES - 2 * key)
    value = values.get("limits.value_bytes_max", max(defaults.value_bytes_max, largest))

    page = values.get("limits.range_response_bytes_max", max(defaults.range_response_bytes_max, key + value))
    return {
        "limits.request_bytes_max": request,
        "limits.value_bytes_max": value,
        "limits.range_response_bytes_max": page,
    }


def etcd_limit_warning(etcd: Etcd, limits: Limits) -> str | None:
    """Return why a value of the size of a raised `etcd.request_bytes_max` is rejected nevertheless, or None."""
    default = Etcd().request_bytes_max
    allowed = min(max(limits.value_bytes_max, default), limits.request_bytes_max)
    if etcd.request_bytes_max <= max(allowed, default):
        return None

    problem = f"etcd.request_bytes_max is {etcd.request_bytes_max} bytes, but a value can have only {allowed}"
    if allowed >= RESTORABLE_BYTES - 2 * limits.key_bytes_max:
        return f"{problem}, because a restore could not send a larger one: divide such values among several keys"
    return (
        f"{problem}: remove or raise the settings limits.value_bytes_max, limits.request_bytes_max and "
        "limits.range_response_bytes_max"
    )
