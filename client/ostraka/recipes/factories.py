"""The methods of the asyncio client that create semaphores, read-write locks, barriers, queues and registrations."""

from __future__ import annotations

from ostraka._codec import Bytes, Duration
from ostraka._leases.lease import DEFAULT_TTL_S, Lost
from ostraka.recipes.barrier import Barrier
from ostraka.recipes.queue import Queue
from ostraka.recipes.registration import Registration
from ostraka.recipes.rwlock import ReadWriteLock
from ostraka.recipes.semaphore import Semaphore
from ostraka.recipes.store import Store


class RecipeFactories:
    """The part of the client that creates recipes. They are available since 0.3."""

    def semaphore(
        self: Store,
        name: Bytes,
        limit: int,
        *,
        timeout: Duration | None = None,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        renew: bool = True,
        label: str = "",
        on_lost: Lost | None = None,
    ) -> Semaphore:
        """Create a semaphore, which admits at most `limit` holders at a time. The keywords are those of `lock`.

        Args:
            name: The semaphore's name. It is independent of the names of locks and of other kinds of recipe.
            limit: The maximum number of holders. Acquiring raises `LockError` if the current holders use another limit.

        Returns:
            The semaphore. No permit is acquired until you enter its block or call `acquire`.

        Raises:
            ValueError: `name` is empty, `limit` is less than 1, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.semaphore("exports", 3) as permit:
                await client.put("exports/17", "running", fence=permit)
        """
        return Semaphore(
            self,
            name,
            limit,
            timeout=timeout,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
            renew=renew,
            label=label,
            on_lost=on_lost,
        )

    def rwlock(
        self: Store,
        name: Bytes,
        *,
        timeout: Duration | None = None,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        renew: bool = True,
        label: str = "",
        on_lost: Lost | None = None,
    ) -> ReadWriteLock:
        """Create a read-write lock, which admits many readers or one writer. The keywords are those of `lock`.

        Args:
            name: The lock's name. It is independent of the names of ordinary locks and of other kinds of recipe.

        Returns:
            The lock. Acquire one of its sides, `read()` or `write()`, as you would acquire an ordinary lock.

        Raises:
            ValueError: `name` is empty, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.rwlock("catalog").write() as permit:
                await client.put("catalog/apples", "12", fence=permit)
        """
        return ReadWriteLock(
            self,
            name,
            timeout=timeout,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
            renew=renew,
            label=label,
            on_lost=on_lost,
        )

    def barrier(self: Store, name: Bytes, parties: int, *, ttl: Duration = DEFAULT_TTL_S, label: str = "") -> Barrier:
        """Create a reusable barrier, at which callers wait until `parties` of them have arrived.

        Args:
            name: The barrier's name. It is independent of the names of locks and of other kinds of recipe.
            parties: The number of callers that pass together, from 1 to 64.
            ttl: The number of seconds after which a party that has crashed while waiting no longer counts.
            label: The party's name in the listings of locks. The default is `host:pid`.

        Returns:
            The barrier. No request is sent until you call `wait`.

        Raises:
            ValueError: `name` is empty, or `parties` or `ttl` is out of range.

        Example:
            await client.barrier("shards-loaded", 3).wait(timeout=60)
        """
        return Barrier(self, name, parties, ttl, label)

    def queue(
        self: Store,
        name: Bytes,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        backoff: tuple[Duration, Duration] | None = None,
        max_deliveries: int | None = None,
    ) -> Queue:
        """Create a handle for a work queue, which delivers each job to one worker at a time.

        Args:
            name: The queue's name.
            ttl: The number of seconds after which the job of a dead worker is delivered again.
            backoff: The shortest and the longest wait of a job after a failure, in seconds. The wait doubles with each
                failure, with jitter. By default the job is delivered again immediately. Available since 0.4.
            max_deliveries: The number of attempts after which a job is set aside as failed. By default there is no
                limit. Available since 0.4.

        Returns:
            The queue. No request is sent yet.

        Raises:
            ValueError: `name` is empty, or another argument is out of range.

        Example:
            queue = client.queue("emails", backoff=(1, 300), max_deliveries=10)
            await queue.put("ada@example.com")
            async with queue.take(timeout=5) as job:
                print(job.text)
        """
        return Queue(self, name, ttl, backoff, max_deliveries)

    def register(
        self: Store, key: Bytes, value: Bytes, *, ttl: Duration = DEFAULT_TTL_S, start_in_background: bool = False
    ) -> Registration:
        """Put a key that exists while this process runs, and that returns after any outage. Available since 0.7.

        The first write replaces any existing key, as a restarted service needs. Later writes never replace the key of
        another registration. The user needs the permissions `read` and `write` on the key.

        Args:
            key: The key. Give each process its own, even if several serve the same address.
            value: The value, such as the instance's address.
            ttl: The number of seconds for which the key outlives a crash, from 0.1 seconds to 366 days.
            start_in_background: If true, do not wait for the cluster, and keep trying to write the key instead of
                raising an error. `Registration.registered` is false until then. Available since 0.8.

        Returns:
            The registration. With asyncio, the key is written when it is awaited or its block is entered.

        Raises:
            ValueError: `ttl` is out of range.
            Retryable, OutcomeUnknown: The cluster was unavailable. If the key was written, it is deleted or expires.

        Example:
            async with client.register("services/api/7", "10.0.0.7:8080", ttl=10) as registration:
                await registration.update("10.0.0.7:8081")
        """
        return Registration(self, key, value, ttl, in_background=start_in_background)
