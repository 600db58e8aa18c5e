"""Shares clusters between the tests of one process, and keeps the whole run away from other clusters."""

import atexit
import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final

from ostraka.testing._baseline import Baseline, combined
from ostraka.testing._cluster import Cluster, unavailable
from ostraka.testing._errors import ClusterError
from ostraka.testing._objects import undoing_changes
from ostraka.testing._redirection import Reopen, redirected

CLUSTERS_MAX: Final = 3
"""The number of clusters with different options that keep running. The least recently used one is closed."""
NOWHERE: Final = "ostraka-testing-cannot-run-nodes.invalid:7401"
"""The address that replaces the shared cluster where the kit cannot run nodes, so that other tests still run."""


class Pool:
    """The running clusters of a test process.

    One of them is *shared*: the environment points at it outside the tests that borrow a cluster. It starts when it is
    first needed. A *scope* is a fixture or a test class, whose data lasts until `end_scope`.

    Each test can have other options, so a scope cannot know the clusters of its tests, and uses the shared one. Tests
    with the same options use it too, so that they share it with the servers and workers that a fixture has started.
    """

    def __init__(self, shared_options: Mapping[str, Any]) -> None:
        self._shared_options = shared_options
        self._clusters: dict[str, Cluster] = {}
        """The clusters other than the shared one, by their options. The most recently used one is last."""
        self._shared: Cluster | None = None
        self._redirection: ExitStack | None = None
        """Ends the redirection to the shared cluster. It is None until `share` is called."""
        self._reopen: Reopen = lambda: None
        self._changes: dict[object, Baseline] = {}
        """The changes that each scope has made to the shared cluster, in the order of the scopes."""
        self._scope_in_setup: object | None = None
        """The scope to which the next changes of the shared cluster belong."""
        self._needs_reset = False
        """Whether the shared cluster may have data that belongs to no scope."""
        self._may_have_faults = False
        """Whether a test has borrowed the shared cluster since its last reset, and could therefore inject faults."""
        self._running_tests = 0
        self._clean_version: object = None
        """The version of the shared cluster's data when `guard` last knew it to be that of the scopes."""
        self._teardown = ExitStack()
        """Undoes the changes that the running teardown of a scope makes to objects."""

    def share(self) -> None:
        """Point the environment and the application's clients at the shared cluster, until the pool is closed."""
        if self._redirection is not None:
            return

        redirection: AbstractContextManager[Reopen]
        if unavailable():
            redirection = redirected([NOWHERE], named=(), exempt=set)
        else:
            # A cluster with the same options is reused, although a test may have left data or faults in it.
            key = _options_key(self._shared_options)
            was_used = key in self._clusters
            self._needs_reset = was_used
            self._may_have_faults = was_used
            self._shared = self._clusters.pop(key, None) or Cluster(**self._shared_options)
            redirection = self._shared._redirect((), for_session=True)
        self._redirection = ExitStack()
        self._reopen = self._redirection.enter_context(redirection)

    def begin_scope(self, scope: object) -> None:
        """Prepare the shared cluster for the setup of a scope. What is written until the next test belongs to it."""
        if not self._running_tests:  # A fixture that a test requests dynamically uses that test's cluster.
            self.share()
            self._finish_setup()
            self._reset_shared()
            self._scope_in_setup = scope

    def begin_class(self, scope: object) -> None:
        """Like `begin_scope`, for a runner whose other tests may have written without `guard`."""
        self.share()
        self._needs_reset = True
        self.begin_scope(scope)

    def prepare_teardown(self) -> None:
        """Undo the faults that a test has left in the shared cluster, because a scope's teardown may use it."""
        if self._running_tests:
            return
        if self._may_have_faults:
            self._reset_shared()

        # A teardown that stops a global queue must not stop the next scope's worker.
        self._teardown.enter_context(undoing_changes(_endpoints(self._shared)))

    def end_scope(self, scope: object) -> None:
        """Forget the data of a scope whose teardown has run."""
        self._teardown.close()
        self._clean_version = None
        self._finish_setup()
        self._changes.pop(scope, None)
        self._needs_reset = True

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Keep a test that has not requested a cluster in the shared one, which is reset if its data has changed."""
        self.share()
        self._finish_setup()
        if self._shared is not None:
            # Faults are tested first, because a cluster without a majority cannot report its version.
            is_clean = not self._may_have_faults and self._shared._version() == self._clean_version
            if not is_clean:
                self._reset_shared()
                self._clean_version = self._shared._version()

        # A fixture may have pointed the environment at a cluster of its own.
        shared = self._shared
        redirection: AbstractContextManager[None] = nullcontext()
        if shared is not None and os.environ.get("OSTRAKA_ENDPOINTS") == shared.endpoints:
            redirection = shared.redirect()

        self._needs_reset = True
        with self._running(), redirection, undoing_changes(_endpoints(shared)):
            yield

    @contextmanager
    def lend(self, options: Mapping[str, Any]) -> Iterator[Cluster]:
        """Yield a healthy cluster for a test, which has only the data of the scopes, and redirect clients to it."""
        self._finish_setup()
        if self._shared is not None and _options_key(options) == _options_key(self._shared_options):
            self._reset_shared()
            self._needs_reset = True
            self._may_have_faults = True
            cluster = self._shared
        else:
            cluster = self._unshared(options)

        with self._running(), cluster.redirect():
            try:
                with undoing_changes(_endpoints(cluster)):
                    yield cluster
            finally:
                cluster._clients.close()

    def close(self) -> None:
        """End the redirection, and close all clusters."""
        self._teardown.close()
        with ExitStack() as stack:
            for cluster in filter(None, (self._shared, *self._clusters.values())):
                stack.callback(cluster.close)
            if self._redirection is not None:
                self._redirection.close()

    @contextmanager
    def _running(self) -> Iterator[None]:
        self._running_tests += 1
        try:
            yield
        finally:
            self._running_tests -= 1

    def _finish_setup(self) -> None:
        """Record the data of the latest scope, and reopen the clients that an earlier test or fixture has closed."""
        if not self._running_tests:
            self._reopen()

        scope = self._scope_in_setup
        self._scope_in_setup = None
        if scope is not None and self._shared is not None:
            contents = self._shared._contents()
            self._changes[scope] = contents.since(combined(self._changes.values()))

    def _reset_shared(self) -> None:
        """Reset the shared cluster if that is needed, or replace it if that fails."""
        if self._shared is None or self._redirection is None or not self._needs_reset:
            return

        baseline = combined(self._changes.values())
        try:
            self._shared._reset(baseline)
        except ClusterError:
            # A replacement ends the shared redirection, which must outlast the one that a running test has begun.
            if self._running_tests:
                raise
            self._replace_shared(baseline)
        self._needs_reset = False
        self._may_have_faults = False

    def _replace_shared(self, baseline: Baseline) -> None:
        """Start a new shared cluster with the contents of `baseline`, and move the redirection to it."""
        assert self._shared is not None and self._redirection is not None
        replacement = Cluster(**self._shared_options)
        self._redirection.close()
        self._shared.close()

        self._shared = replacement
        self._reopen = self._redirection.enter_context(replacement._redirect((), for_session=True))
        replacement._reset(baseline)

    def _unshared(self, options: Mapping[str, Any]) -> Cluster:
        """Return a cluster with these options, which has a copy of the scopes' keys. A running one is reused."""
        key = _options_key(options)
        baseline = Baseline(keys=combined(self._changes.values()).keys)
        if key in self._clusters:
            try:
                self._clusters[key]._reset(baseline)
            except ClusterError:
                self._clusters.pop(key).close()
            else:
                self._clusters[key] = self._clusters.pop(key)  # It is now the most recently used one.
                return self._clusters[key]

        if len(self._clusters) == CLUSTERS_MAX:
            least_recently_used = next(iter(self._clusters))
            self._clusters.pop(least_recently_used).close()

        cluster = Cluster(**options)
        self._clusters[key] = cluster
        if baseline.keys:
            cluster._reset(baseline)
        return cluster


def _endpoints(cluster: Cluster | None) -> list[str]:
    return [] if cluster is None else [node.endpoint for node in cluster.nodes]


def _options_key(options: Mapping[str, Any]) -> str:
    return repr(sorted(options.items()))


pools: Final[dict[int, Pool]] = {}
"""The pool of each process, by its id. A forked test worker must not use the clusters of its parent."""


def process_pool(shared_options: Mapping[str, Any]) -> Pool:
    """Return the pool of this process. If there is none, create one that lasts until the process exits."""
    pid = os.getpid()
    if pid not in pools:
        pools[pid] = Pool(shared_options)
        atexit.register(_close_own_pool)
    return pools[pid]


def _close_own_pool() -> None:
    pool = pools.pop(os.getpid(), None)
    if pool is not None:
        pool.close()
