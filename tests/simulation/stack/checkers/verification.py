"""V3: a replica only votes until the store that its process has found on the disk is verified or discarded.

The checker observes the scans themselves, and does not rely on the replica's own flags.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any
from unittest.mock import patch

from ostraka_server.replica.disk.store import MemoryFactory, Store, store
from ostraka_server.replica.shard.snapshots.installer import Installer
from ostraka_server.services.hosting.hosted_group import HostedGroup
from tests.simulation.stack.checkers.deadlines import ends_the_run
from tests.simulation.stack.simulator.storage import ProcessStorage
from tests.simulation.violation import Violation

PASSED = "background verification passed"
FAILED = "background verification failed"


@contextmanager
def only_verified_stores(counts: Counter[str]) -> Iterator[None]:
    """Check V3 within this context, and count the results of the verifications in the background."""
    unverified = set[str]()

    def found(storage: ProcessStorage, group: int) -> None:
        name = storage._stores[group].name
        if storage.disk.images.get(group):
            unverified.add(name)
        else:
            unverified.discard(name)

    def check(name: str, action: str) -> None:
        if name in unverified:
            with ends_the_run():
                raise Violation("V3", f"{name}: the replica {action} before its store is verified")

    def checked(name: str, action: str, method: Callable[..., Any], *arguments: Any) -> Any:
        check(name, action)
        return method(*arguments)

    def opened(hosted: HostedGroup, *_: object) -> None:
        if (name := hosted.files.factory.name) not in unverified:
            return
        for owner, method, action in (
            (hosted.group.applier, "_apply", "applies an entry"),
            (hosted.group.replica, "_prepare", "tries to lead"),
            (hosted.group.calls, "read_locally", "serves a read"),
            (hosted.source, "_send", "sends a snapshot"),
            (hosted.flusher, "frozen_at_split", "starts a child shard"),
        ):
            setattr(owner, method, partial(checked, name, action, getattr(owner, method)))

    with ExitStack() as stack:
        for owner, method, observe in (
            (ProcessStorage, "store", found),
            (HostedGroup, "__init__", opened),
            (store, "verify", lambda _, name: unverified.discard(name)),
            (MemoryFactory, "set_aside", lambda factory, *_: unverified.discard(factory.name)),
            (Store, "verify", lambda _: counts.update([PASSED])),
            (Installer, "_set_aside", lambda _: counts.update([FAILED])),
        ):
            stack.enter_context(patch.object(owner, method, _observed(getattr(owner, method), observe)))
        yield


def _observed(function: Callable[..., Any], observe: Callable[..., object]) -> Callable[..., Any]:
    """Wrap a function so that `observe` receives the positional arguments of each successful call."""

    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        result = function(*arguments, **options)
        observe(*arguments)
        return result

    return call
