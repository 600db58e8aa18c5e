"""Adds jobs through the service `ostraka.v1.Queue`, for a user who may only produce."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from ostraka._client.base import core_of
from ostraka._codec import Duration, delay_of, ms_of
from ostraka._shared.announcements import announce_assignment
from ostraka._shared.levels import SERVICE_LEVEL
from ostraka.errors import OstrakaError, OutcomeUnknown, PermissionDenied
from ostraka.recipes.queue.keys import Keys
from ostraka.recipes.queue.puts import PutCall, due_ms_of
from ostraka.recipes.store import Store
from ostraka.transport import Method
from ostraka.txn import Enqueue
from ostraka.v1.queue_pb2 import PutJobRequest, PutJobResponse

PUT: Final = Method("/ostraka.v1.Queue/Put", PutJobResponse)

Result = TypeVar("Result")


class Producer:
    """Chooses how one queue object adds jobs. Writing the keys is preferred, because it is batched and retried."""

    def __init__(self, client: Store, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._needs_service = False
        """Whether the service has added a job after a denial. Later calls without a fence then use it immediately."""

    async def add(
        self,
        jobs: Sequence[Enqueue],
        fence: object,
        timeout: Duration | None,
        directly: Callable[[], Awaitable[Result]],
        result_of: Callable[[list[PutJobResponse]], Result],
    ) -> Result:
        """Add jobs by calling `directly`. If that is denied, use the service, whose responses `result_of` converts."""
        core = core_of(self._client)
        if fence is not None or not self._needs_service:
            try:
                return await directly()
            except PermissionDenied:
                if fence is not None:  # The service does not support fences.
                    await PutCall(self._client, timeout).record_denial(jobs)
                    raise
                await core.caller.wait_for_first_refresh(core.deadline(timeout))
                if core.caller.router.feature_level < SERVICE_LEVEL:
                    raise

        # Writing the keys has been denied, now or in an earlier call.
        responses = list[PutJobResponse]()
        try:
            for job in jobs:
                request = partial(_request_of, job)
                seconds = core.seconds(timeout)
                response = await core.caller.call_leader(PUT, request, self._keys.jobs, write=True, timeout=seconds)
                responses.append(response)
                announce_assignment(self, "_needs_service")
                self._needs_service = True
        except OstrakaError as error:
            if not responses:
                raise error from None
            progress = f"put_many has added at least the first {len(responses):,} of its {len(jobs):,} jobs"
            raise OutcomeUnknown(f"{progress}; then {error.what}: {error.why}") from error
        return result_of(responses)


def _request_of(job: Enqueue) -> PutJobRequest:
    request = PutJobRequest(queue=job.queue, value=job.value, deduplication_key=job.key or b"")
    if job.at is not None:
        request.at_unix_ms = due_ms_of(job.at)
        return request

    delay = delay_of(job.delay or 0)
    if delay:
        request.delay_ms = ms_of(delay)
    return request
