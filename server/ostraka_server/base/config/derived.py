"""Derives the limits that a raised `etcd.request_bytes_max` depends on, so that this one setting is enough."""

from collections.abc import Mapping
from typing import Any, Final

from ostraka_server.base.config.sections import Etcd, KiB, Limits, Paxos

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

    # A request must fit into the proposal window, and into the bytes in flight.
    window_bytes = values.get("paxos.window_bytes", Paxos().window_bytes)
    in_flight_bytes = values.get("limits.calls_in_flight_bytes_max", defaults.calls_in_flight_bytes_max)
    largest_request = min(wanted, window_bytes, in_flight_bytes)
    request_bytes = values.get("limits.request_bytes_max", max(defaults.request_bytes_max, largest_request))

    # A value and its key must fit into a request and a page, and a restore must be able to send them.
    key_bytes = values.get("limits.key_bytes_max", defaults.key_bytes_max)
    row_bytes = min(request_bytes - 1, values.get("limits.range_response_bytes_max", request_bytes))
    largest_value = min(wanted, row_bytes - key_bytes, RESTORABLE_BYTES - 2 * key_bytes)
    value_bytes = values.get("limits.value_bytes_max", max(defaults.value_bytes_max, largest_value))

    smallest_page = max(defaults.range_response_bytes_max, key_bytes + value_bytes)
    page_bytes = values.get("limits.range_response_bytes_max", smallest_page)
    return {
        "limits.request_bytes_max": request_bytes,
        "limits.value_bytes_max": value_bytes,
        "limits.range_response_bytes_max": page_bytes,
    }


def etcd_limit_warning(etcd: Etcd, limits: Limits) -> str | None:
    """Return why a value of the size of a raised `etcd.request_bytes_max` is rejected nevertheless, or None."""
    default_bytes = Etcd().request_bytes_max
    allowed_bytes = min(max(limits.value_bytes_max, default_bytes), limits.request_bytes_max)
    is_raised = etcd.request_bytes_max > default_bytes
    if not is_raised or etcd.request_bytes_max <= allowed_bytes:
        return None

    problem = f"etcd.request_bytes_max is {etcd.request_bytes_max} bytes, but a value can have only {allowed_bytes}"
    if allowed_bytes >= RESTORABLE_BYTES - 2 * limits.key_bytes_max:
        return f"{problem}, because a restore could not send a larger one: divide such values among several keys"
    return (
        f"{problem}: remove or raise the settings limits.value_bytes_max, limits.request_bytes_max and "
        "limits.range_response_bytes_max"
    )
