"""The client methods that set and list storage quotas."""

from ostraka._core.calls.tracing import traced
from ostraka._core.state.base import BaseClient
from ostraka._protocol.codec import Bytes, Duration, as_bytes
from ostraka._transport import LIST_QUOTAS, REMOVE_QUOTA, SET_QUOTA
from ostraka._util.parsing.numbers import UINT64_LIMIT
from ostraka.v1 import quota_pb2


class QuotaMethods(BaseClient):
    """The part of the client that manages storage quotas."""

    @traced("set_quota")
    async def set_quota(self, prefix: Bytes, limit_bytes: int, *, timeout: Duration | None = None) -> None:
        """Limit the total size of the keys and values with a prefix. The call is idempotent, and needs an admin.

        At or above the limit, writes that add data to the prefix raise QuotaExceeded. The change takes effect within
        about a second.

        Args:
            prefix: Up to 256 bytes. The empty prefix covers all keys.
            limit_bytes: The quota, which replaces any earlier one of the same prefix.
            timeout: The time limit in seconds. The default is the client's.

        Raises:
            OutcomeUnknown: The call was interrupted. Repeat it.

        Example:
            await client.set_quota("orders/", 10 * 2**30)
        """
        if isinstance(limit_bytes, bool) or not isinstance(limit_bytes, int):
            raise TypeError(f"limit_bytes must be an int, not {type(limit_bytes).__name__}")
        if not 0 <= limit_bytes < UINT64_LIMIT:
            raise ValueError(f"limit_bytes must be between 0 and 2**64 - 1; got {limit_bytes}")
        request = quota_pb2.SetQuotaRequest(prefix=as_bytes(prefix), limit_bytes=limit_bytes)
        await self._core.record(SET_QUOTA, request, timeout)

    @traced("remove_quota")
    async def remove_quota(self, prefix: Bytes, *, timeout: Duration | None = None) -> bool:
        """Remove the quota of exactly this prefix. It needs an admin, and raises like `set_quota`.

        Returns:
            False if there was no such quota. That includes a retry whose first attempt had removed it.
        """
        request = quota_pb2.RemoveQuotaRequest(prefix=as_bytes(prefix))
        response = await self._core.record(REMOVE_QUOTA, request, timeout)
        return response.removed

    @traced("quotas")
    async def quotas(self, *, timeout: Duration | None = None) -> list[quota_pb2.Quota]:
        """Return all quotas with their usage, in the order of their prefixes. It needs the permission `monitor`."""
        response = await self._core.call(LIST_QUOTAS, quota_pb2.ListQuotasRequest(), timeout)
        return list(response.quotas)
