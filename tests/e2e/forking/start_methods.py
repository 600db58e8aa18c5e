"""Prints what a worker of `multiprocessing` gets from its module. Run it by its path, so a fork server imports it."""

import json
import logging
import multiprocessing
import os
import sys
import threading

from ostraka import Client

HANG_S = 60
PREFIX = os.environ["PREFIX"]

logging.getLogger("ostraka").setLevel(logging.ERROR)  # A forked worker warns of its parent's subscription.
client = Client.from_env(timeout=HANG_S)
cache = client.cache(prefix=PREFIX)
parents_lock = client.lock(PREFIX + "parent", timeout=HANG_S)
levels = {}
changed = threading.Condition()


@client.on_change(prefix=PREFIX + "levels/", initial=True)
def follow(event):
    if event.key.endswith(b"log") and event.text == "second":
        client.increment(PREFIX + "calls")
    with changed:
        levels[event.key.decode().rpartition("/")[2]] = event.text if event.kind == "put" else None
        changed.notify_all()


def wait_for(**expected):
    with changed:
        assert changed.wait_for(lambda: all(levels.get(name) == text for name, text in expected.items()), HANG_S)


def has_callback_thread():
    return any(thread.name == "ostraka-on-change" for thread in threading.enumerate())


def report_callback_thread(results):
    results.put(has_callback_thread())


def work(results, level):
    if has_callback_thread():
        wait_for(log=level, retired=None if level == "second" else "yes")  # They have changed since the import.
        client.put(PREFIX + "levels/own", level)
        wait_for(own=level)
    cache.sync()
    client.lock(PREFIX + "worker", timeout=HANG_S).acquire()

    child = multiprocessing.get_context("fork").Process(target=report_callback_thread, args=(results,))
    child.start()
    child.join()
    results.put(
        {
            "callback": has_callback_thread(),
            "cache": cache[PREFIX + "levels/log"].decode() == level,
            "parent's lock": parents_lock.owned(),
        }
    )


wait_for(ready="yes")  # A module may wait for its first call, even in a fork server.

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    results = context.SimpleQueue()
    with parents_lock:
        for level in ("first", "second"):
            client.put(PREFIX + "levels/log", level)
            worker = context.Process(target=work, args=(results, level))
            worker.start()
            worker.join()
            assert worker.exitcode == 0
            row = {"callback in its own fork": results.get(), **results.get()}
            print(json.dumps(row | {"lock after exit": client.lock(PREFIX + "worker").locked()}))  # noqa: T201
            client.delete(PREFIX + "levels/retired")
    wait_for(log="second")
