"""The methods of the asyncio client that create semaphores, read-write locks, barriers, queues and registrations."""

from ostraka._aio.queue import Queue
from ostraka._aio.recipes.barrier import Barrier
from ostraka._aio.recipes.registration import Registration
from ostraka._aio.recipes.rwlock import ReadWriteLock
from ostraka._aio.recipes.semaphore import Semaphore
from ostraka._aio.store import Client
from ostraka._core.leases.lease import DEFAULT_TTL_S, Lost
from ostraka._protocol.codec import Bytes, Duration


class RecipeFactories:
    """The part of the client that creates recipes."""

    def semaphore(
        self: Client,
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

        The block of a permit does not fence the client's writes. Pass `fence=permit` to those that depend on it.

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
            self._own_calls(),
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
        self: Client,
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
        fence: bool = True,
    ) -> ReadWriteLock:
        """Create a read-write lock, which admits many readers or one writer. The keywords are those of `lock`.

        Args:
            name: The lock's name. It is independent of the names of ordinary locks and of other kinds of recipe.
            fence: If false, the `with` block of the write side does not fence the client's writes.

        Returns:
            The lock. Acquire one of its sides, `read()` or `write()`, as you would acquire an ordinary lock.

        Raises:
            ValueError: `name` is empty, or `timeout` is not between 0.1 seconds and 366 days.

        Example:
            async with client.rwlock("catalog").write():
                await client.put("catalog/apples", "12")
        """
        return ReadWriteLock(
            self._own_calls(),
            name,
            timeout=timeout,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
            renew=renew,
            label=label,
            on_lost=on_lost,
            fenced_client=self if fence else None,
        )

    def barrier(self: Client, name: Bytes, parties: int, *, ttl: Duration = DEFAULT_TTL_S, label: str = "") -> Barrier:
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
        return Barrier(self._own_calls(), name, parties, ttl, label)

    def queue(
        self: Client,
        name: Bytes,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        backoff: tuple[Duration, Duration] | None = (1, 300),
        max_deliveries: int | None = 10,
    ) -> Queue:
        """Create a handle for a work queue, which delivers each job to one worker at a time.

        Args:
            name: The queue's name.
            ttl: The number of seconds after which the job of a dead worker is delivered again.
            backoff: The shortest and the longest wait of a job after a failure, in seconds. The wait doubles with each
                failure, with jitter. Other jobs run meanwhile. With None, the job is delivered again immediately.
            max_deliveries: The number of attempts after which a job is set aside as failed, or None for no limit.

        Returns:
            The queue. No request is sent yet.

        Raises:
            ValueError: `name` is empty, or another argument is out of range.

        Example:
            queue = client.queue("emails")
            await queue.put("ada@example.com")
            async with queue.take(timeout=5) as job:
                print(job.text)
        """
        return Queue(self, name, ttl, backoff, max_deliveries)

    def register(
        self: Client, key: Bytes, value: Bytes, *, ttl: Duration = DEFAULT_TTL_S, start_in_background: bool = False
    ) -> Registration:
        """Put a key that exists while this process runs, and that returns after any outage.

        The first write replaces any existing key, as a restarted service needs. Later writes never replace the key of
        another registration. The user needs the permissions `read` and `write` on the key.

        Args:
            key: The key. Give each process its own, even if several serve the same address.
            value: The value, such as the instance's address.
            ttl: The number of seconds for which the key outlives a crash, from 0.1 seconds to 366 days.
            start_in_background: If true, do not wait for the cluster, and keep trying to write the key instead of
                raising an error. `Registration.registered` is false until then.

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
