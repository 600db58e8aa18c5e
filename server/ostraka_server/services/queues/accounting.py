"""Counts and audits the requests of `ostraka.v1.Queue` on the node that the client has called.

Their commands cannot be attributed, because they serve several workers and may run on another node.
"""

from collections.abc import Iterable

from google.protobuf.message import Message

from ostraka._protocol.queue_keys import Keys
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.call import current_caller
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.routing.activity.observer import Observer
from ostraka_server.routing.activity.records import Outcome, Write
from ostraka_server.rules.commands.bounds import after_prefix

_UNKNOWN_JOBS = (None,)
"""The jobs of a request that has failed, and may have changed any job."""


class QueueRequest:
    """A context manager that reports one request of the current caller to the observer, however it ends."""

    def __init__(self, observer: Observer, action: str, keys: Keys, request: Message) -> None:
        """Describe a request. `action` is its name in the audit log."""
        self.is_command = False
        """Set this if the request runs as a command of the caller, which the observer sees anyway."""
        self._observer = observer
        self._action = action
        self._keys = keys
        self._caller = current_caller()
        self._size_bytes = request.ByteSize()
        self._jobs: Iterable[int | None] = ()

    def succeed(self, response: Message, jobs: Iterable[int | None]) -> None:
        """Note the response, and the ids of the jobs that have changed. None stands for unknown jobs."""
        self._size_bytes += response.ByteSize()
        self._jobs = jobs

    def __enter__(self) -> QueueRequest:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self.is_command:
            return

        observer = self._observer

        # Only `RequestFailed` has a reply. An empty one reports neither throttling nor a definite rejection.
        reply = error.reply if isinstance(error, RequestFailed) else Reply()
        outcome = Outcome.ERROR if isinstance(error, Exception) else Outcome.OK  # A worker may cancel its wait.
        if observer.report_throttling(self._caller, reply):
            outcome = Outcome.THROTTLED
        observer.count(self._caller, self._keys.jobs, self._size_bytes, outcome)

        if observer.audits and not reply.error.detail.surely_not_done:
            jobs = self._jobs if error is None else _UNKNOWN_JOBS
            self._audit(jobs, is_certain=error is None)

    def _audit(self, jobs: Iterable[int | None], *, is_certain: bool) -> None:
        prefix = self._keys.jobs.removesuffix(b"jobs/")
        for job in jobs:
            write = Write(self._action, prefix, after_prefix(prefix), job=job)
            self._observer.audit_write(self._caller, index=0, write=write, is_certain=is_certain)
