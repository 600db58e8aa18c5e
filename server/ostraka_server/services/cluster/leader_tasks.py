"""Runs background tasks only while this node leads a group."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from ostraka_server.replica.shard.group import Group

type Task = Callable[[], Coroutine[Any, Any, None]]
"""A coroutine function that runs until it is cancelled."""


async def run_while_leading(group: Group, tasks: Sequence[Task]) -> None:
    """Start `tasks` each time this node begins to serve as the group's leader, and cancel them when that term ends.

    The tasks of one term have finished before those of the next term start. A deposed leader learns of its successor
    with a delay, so tasks on two nodes can overlap and must make their writes conditional. An exception in a task
    cancels the other tasks and is raised in an exception group.
    """
    changed = asyncio.Event()
    group.listeners.append(changed.set)

    async def next_change() -> None:
        changed.clear()
        await changed.wait()

    while True:
        while not group.replica.serving:
            await next_change()

        term = group.replica.leadership
        async with asyncio.TaskGroup() as task_group:
            running = [task_group.create_task(task()) for task in tasks]
            while group.replica.leadership is term:
                await next_change()
            for started in running:
                started.cancel()
