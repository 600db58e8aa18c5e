"""The *scrub*, which verifies a store that is in use."""

from ostraka_server.replica.disk.store.errors import VerificationInterrupted, translating_errors
from ostraka_server.replica.disk.store.factory import ConnectionFactory
from ostraka_server.replica.disk.store.reader_limit import ReaderLimit
from ostraka_server.replica.disk.store.verification import Checks, Progress


class Scrub:
    """The checks that an open store has yet to pass, and the attempt in progress."""

    def __init__(self, factory: ConnectionFactory) -> None:
        self._factory = factory
        self._name = factory.name
        self._limit = ReaderLimit(factory)
        self._attempt: Progress | None = None
        self._needs_new_attempt = True
        self._interruption = ""
        """The reason why `interrupt` last ended an attempt."""
        self.pending = Checks(0)
        self.progress: float | None = None
        """The share of the work that is done, or None during a step and if the next step starts an attempt."""

    def request(self, checks: Checks) -> None:
        """Add checks, and make the next step start from the beginning. This does not block."""
        self.pending |= checks
        self._needs_new_attempt = True
        self.progress = None

    def step(self) -> bool:
        """Start or poll an attempt, and return whether more rows remain.

        Raises DamagedStore, StoreError, or VerificationInterrupted, after which the next step starts again.
        """
        if self.pending:
            with translating_errors(self._name):
                self._poll()
        return bool(self.pending)

    def _poll(self) -> None:
        if self._needs_new_attempt:
            self.interrupt("it was requested again")
            self._attempt = self._factory.verify(self.pending)

        # The attempt counts as ended until this step succeeds, so after any error the next step starts a new one.
        attempt = self._attempt
        self._attempt = None
        self._needs_new_attempt = True
        self.progress = None
        if attempt is None:  # `interrupt` has ended the attempt since the last step.
            raise VerificationInterrupted(self._name, self._interruption)

        try:
            self.progress = next(attempt)
        except StopIteration:
            self.pending = Checks(0)
            self._limit.reset()
        else:
            self._attempt = attempt
            self._needs_new_attempt = False

    def limit_wal(self) -> None:
        """Interrupt the attempt if the WAL, which its read transaction keeps from being reset, has become too long.

        Call this after each commit. On a low disk, the attempt ends as soon as the WAL exceeds `slack_allowed` (1 MiB).
        """
        if self._attempt is None:
            return

        factory = self._factory
        wal_bytes = factory.wal_size
        if factory.is_short_of_space and wal_bytes > factory.slack_allowed:
            self.interrupt("the disk is low: free some disk space")
        elif why := self._limit.check(wal_bytes):
            self.interrupt(why)

    def interrupt(self, why: str) -> None:
        """End the attempt in progress, if any, and with it its read transaction. The next step reports that."""
        if self._attempt is not None:
            self._attempt.close()
            self._attempt = None
            self._interruption = why
