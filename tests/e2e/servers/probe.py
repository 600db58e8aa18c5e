"""Lets a test observe a program of docs/develop/processes.md, whose files are in the working directory.

Each process keeps writing the settings that it sees to `reports/PID`. A request or task can also be held, until the
file `release` exists.
"""

import asyncio
import importlib
import logging
import os
import signal
import threading
from pathlib import Path

from ostraka import OstrakaError
from ostraka._util.clock import block_thread

POLL_S = 0.05
MODULE = os.environ["PAGE_MODULE"]

program = importlib.import_module(MODULE)
limits = importlib.import_module("asgi" if MODULE == "asgi" else "shop").limits


def report() -> None:
    # An exiting Celery worker blocks SIGTERM in its main thread while it holds the lock of the pool's result queue.
    # If this thread received the signal instead, the worker would die with that lock, and no further task would run.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    draft = Path(f"draft-{os.getpid()}")
    while True:
        try:
            page_size = limits.get("page-size")
        except (OstrakaError, RuntimeError) as error:
            page_size = type(error).__name__
        draft.write_text(f"{page_size} {logging.getLevelName(logging.getLogger('shop').level)}")
        draft.replace(f"reports/{os.getpid()}")
        block_thread(POLL_S)


def start_reports() -> None:
    threading.Thread(target=report, daemon=True).start()


def hold() -> None:
    Path("held").touch()
    while not Path("release").exists():
        block_thread(POLL_S)


def application(environ, start_response):
    if environ["PATH_INFO"] == "/hold":
        hold()
    return program.application(environ, start_response)


async def asgi(scope, receive, send) -> None:
    if scope.get("path") == "/hold":
        await asyncio.to_thread(hold)
        scope = {**scope, "path": "/"}
    await program.app(scope, receive, send)


if MODULE == "tasks":
    app = program.app
    app.conf.broker_url = "filesystem://"
    app.conf.broker_transport_options = {
        "data_folder_in": "broker",
        "data_folder_out": "broker",
        "polling_interval": 0.1,
    }
    app.conf.worker_enable_remote_control = False
    app.conf.worker_proc_alive_timeout = 60
    app.conf.worker_prefetch_multiplier = 10
    app.task(hold, name="hold")

start_reports()
os.register_at_fork(after_in_child=start_reports)
