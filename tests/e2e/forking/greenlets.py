"""Checks the synchronous client under gevent. The argument says when gevent patches: `first`, `later` or `forked`."""

import os
import sys
import time

from gevent import monkey

if sys.argv[1] == "first":
    monkey.patch_all()

import gevent
import gevent.event

from ostraka import Client
from ostraka._core.calls.writer import Writer
from tests.e2e.forking.forks import PREFIX, client, in_child, raises


def until(condition) -> None:
    while not condition():
        gevent.sleep(0.01)


def check_that_greenlets_are_separate_owners_and_can_be_interrupted() -> None:
    lock = client.lock(PREFIX + "lock", timeout=60)

    def hold() -> None:
        with lock:
            held.set()
            gevent.event.Event().wait()

    held = gevent.event.Event()
    with lock:
        assert not gevent.spawn(bool, lock).get()
        killed, holder = gevent.spawn(hold), gevent.spawn(hold)
        until(lambda: len(lock.contenders()) == 3)  # This greenlet runs while the others wait in their calls.
        killed.kill()
        until(lambda: len(lock.contenders()) == 2)
    held.wait()
    with raises(gevent.Timeout), gevent.Timeout(0.05):
        lock.acquire()
    until(lambda: len(lock.contenders()) == 1)
    holder.kill()
    assert not lock.locked()


def check_that_the_lock_of_a_finished_greenlet_expires() -> None:
    lock = client.lock(PREFIX + "abandoned", timeout=0.3, on_lost=lambda lock: None)
    assert gevent.spawn(lock.acquire).get()
    until(lambda: not lock.locked())


def check_that_concurrent_calls_are_batched() -> None:
    writes, write = [], Writer.write
    Writer.write = lambda *args, **kwargs: writes.append(None) or write(*args, **kwargs)
    gevent.joinall([gevent.spawn(client.put, f"{PREFIX}many/{index}", "") for index in range(500)], raise_error=True)
    Writer.write = write
    assert client.count(prefix=PREFIX + "many/") == 500
    assert 0 < len(writes) < 250


def check_that_leases_are_renewed_while_a_greenlet_computes() -> None:
    with client.lease(ttl=3) as lease:
        granted_at, deadline = lease._inner._held.validity.renewed_at, time.monotonic() + 20
        while lease._inner._held.validity.renewed_at == granted_at:
            assert time.monotonic() < deadline


def check_that_callbacks_run_in_greenlets() -> None:
    lost, changed = gevent.event.AsyncResult(), gevent.event.AsyncResult()
    subscription = client.on_change(PREFIX + "key")(lambda event: changed.set(gevent.get_hub()))
    lease = client.lease(on_lost=lambda lease: lost.set((gevent.get_hub(), client.get(PREFIX + "key").value)))
    lease.grant()
    client.put(PREFIX + "key", "value")
    client.lease(id=lease.id).revoke()
    assert not lease.renew()
    assert lost.get() == (gevent.get_hub(), b"value") and changed.get() is gevent.get_hub()
    subscription.close()  # A later check forks, and the child would warn of an open subscription.


def check_that_names_are_resolved_and_threads_can_call() -> None:
    with Client(
        os.environ["OSTRAKA_ENDPOINTS"].replace("127.0.0.1", "localhost"), ca=os.environ["OSTRAKA_CA"]
    ) as named:
        named.put(PREFIX + "named", "value")
        assert gevent.get_hub().threadpool.apply(named.get, (PREFIX + "named",)).value == b"value"


def check_that_a_patched_process_can_fork() -> None:
    with client.lock(PREFIX + "forked") as lock:
        in_child(lambda: sys.exit(gevent.spawn(lock.acquire, blocking=False).get()))
        assert lock.owned()


def main() -> None:
    if sys.argv[1] != "first":
        monkey.patch_all()
    for name, check in list(globals().items()):
        if name.startswith("check_"):
            check()
    sys.stdout.write("done\n")


if sys.argv[1] == "forked":
    client.put(PREFIX + "before", "")
    in_child(main)
else:
    main()
