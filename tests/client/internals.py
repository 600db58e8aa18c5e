"""Names for the private parts of the SDK that tests inspect, so that only this module knows where they are."""

import asyncio

from ostraka import aio
from ostraka._blocking.loop.thread import THREAD_NAME, LoopThread, threads


def core_of(client):
    """Return the core of a blocking or an asyncio client."""
    return client._core if isinstance(client, aio.Client) else client._inner._core


def held_leases(client):
    """Return the leases and locks that a client keeps renewing."""
    return core_of(client).leasing.keeper.held


def discovery_of(client):
    """Return the component that refreshes a client's list of nodes and shards."""
    return core_of(client).caller._discovery


def transport_of(client):
    """Return the transport that opens a client's connections."""
    return core_of(client).caller._any_cluster


def lease_of_job(job):
    """Return the held lease with which a blocking or an asyncio job is claimed."""
    claim = job._claim if isinstance(job, aio.Job) else job._inner._claim
    return claim.held


def link_of(blocking_object):
    """Return the link from a blocking client, or from an object that it has created, to the background thread."""
    return blocking_object._portal._link


def background_thread() -> LoopThread:
    """Return the thread that the open blocking clients share."""
    return threads.accepting[THREAD_NAME]


def background_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop of that thread."""
    return background_thread()._loop


def wait_until_thread_ends(link) -> None:
    """Wait for the end of a link's background thread.

    Unlike `LoopThread.join`, this also waits if the thread's last client has not finished closing yet.
    """
    for join in link._thread._joins:
        join()
