"""Helpers for the context of an RPC: its deadline, and ending it with an error."""

from __future__ import annotations

from typing import Any, NoReturn

import grpc

from ostraka.transport import DETAIL_KEY
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.calls.call import current_caller

Context = grpc.aio.ServicerContext[Any, Any]

_CODES: dict[int, grpc.StatusCode] = {code.value[0]: code for code in grpc.StatusCode}

_GO_NAMES = {number: code.name.title().replace("_", "") for number, code in _CODES.items()}
_GO_NAMES |= {0: "OK", 1: "Canceled"}


def code_name(code: int) -> str:
    """Return the name that Go's gRPC servers use for a status code in metrics, such as OK or DeadlineExceeded."""
    return _GO_NAMES.get(code, "Unknown")


def status_code(number: int) -> grpc.StatusCode:
    """Return the status code with this number, or UNKNOWN if there is none."""
    return _CODES.get(number, grpc.StatusCode.UNKNOWN)


async def abort(context: Context, error: Error) -> NoReturn:
    """End the RPC with the status and message of `error`, and put its `ErrorDetail` into the trailing metadata.

    The error is delayed briefly if the caller has exceeded one of its limits.
    """
    await current_caller().push_back()
    detail = ((DETAIL_KEY, error.detail.SerializeToString()),)
    await context.abort(status_code(error.code), error.message, detail)
    raise AssertionError("context.abort() always raises")


def seconds_left(context: Context) -> float | None:
    """Return the time until the caller's deadline, which may be 0, or None if the caller has set no deadline."""
    return context.time_remaining()  # The type stubs omit None.


def timeout_s(context: Context, limit_s: float) -> float:
    """Return the time until the caller's deadline, limited to `limit_s`."""
    remaining = seconds_left(context)
    return limit_s if remaining is None else min(remaining, limit_s)
