"""etcd's /version, /health, /livez and /readyz, which anyone may request. They reveal no key."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

from ostraka._util.background import shielded
from ostraka_server.api.etcd.errors import EtcdError, Known, from_reply
from ostraka_server.api.etcd.front_end import EtcdApi
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.api.etcd.maintenance import minor_release
from ostraka_server.api.http.server import JSON, Page
from ostraka_server.replica.calls.call import NODE, acting_as
from ostraka_server.replica.calls.conditions import is_overloaded
from ostraka_server.services.access.guard import Guard

READ_TIMEOUT_S: Final = 5.0

TEXT: Final = "text/plain; charset=utf-8"

type Query = Mapping[str, Sequence[str]]
type Handler = Callable[[Query], Awaitable[Page]]

type Check = Callable[[], Awaitable[str]]
"""Returns why the check fails, or an empty string."""


class Probes:
    """Reports whether this node can serve etcd's clients. `pages` has the handler of each path."""

    def __init__(self, api: EtcdApi, guard: Guard) -> None:
        self._keyspace = api.keyspace
        self._alarms = api.alarms
        self._guard = guard
        self._reads: dict[bool, asyncio.Task[EtcdError | None]] = {}
        """The latest read, by whether it is serializable."""
        self.pages: dict[str, Handler] = {"/version": partial(_version, api.version), "/health": self._health}
        self._add_checks("/livez", {"serializable_read": self._local_read_problem})
        self._add_checks(
            "/readyz",
            {
                "data_corruption": self._corruption_problem,
                "serializable_read": partial(self._read_problem, serializable=True),
                "linearizable_read": partial(self._read_problem, serializable=False),
            },
        )
        # etcd's learners reject requests, but Ostraka's forward them, so this check has nothing to fail on.
        self.pages["/readyz/non_learner"] = partial(_run_checks, {"non_learner": _no_problem})

    def _add_checks(self, path: str, checks: Mapping[str, Check]) -> None:
        """Serve all `checks` together at `path`, and each of them at `path/NAME`."""

        async def run_all(query: Query) -> Page:
            excluded = query.get("exclude", ())
            selected = {name: check for name, check in checks.items() if name not in excluded}
            return await _run_checks(selected, query)

        self.pages[path] = run_all
        for name, check in checks.items():
            self.pages[f"{path}/{name}"] = partial(_run_checks, {name: check})

    async def _health(self, query: Query) -> Page:
        reason = await self._health_problem(query)
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        return json_page(status, {"health": "false" if reason else "true", "reason": reason})

    async def _health_problem(self, query: Query) -> str:
        """Return why this node is unhealthy, in etcd's words, or an empty string."""
        excluded = query.get("exclude", ())
        alarms = [name for name in self._alarms.affecting_this_node() if name not in excluded]
        if alarms:
            return f"ALARM {alarms[0]}"

        serializable = query.get("serializable", [""])[0] == "true"
        error = await self._read(serializable=serializable)
        if error is None:
            return ""
        return "RAFT NO LEADER" if Known.NO_LEADER.describes(error) else f"RANGE ERROR:{error.message}"

    async def _corruption_problem(self) -> str:
        return "alarm activated: CORRUPT" if "CORRUPT" in self._alarms.affecting_this_node() else ""

    async def _read_problem(self, *, serializable: bool) -> str:
        error = await self._read(serializable=serializable)
        return "" if error is None else error.message

    async def _local_read_problem(self) -> str:
        """Read from this node's replica. This fails only if a restart could help: a usable replica cannot be read.

        It passes without a quorum, during a restore, a catch-up or an overload, and before the API is enabled.
        """
        gateway = self._keyspace.gateway
        if gateway.backend is None or gateway.rejection is not None:
            return ""
        try:
            replica = gateway.backend.shards.local.groups.get(self._keyspace.shard)
        except EtcdError:  # The API is not enabled.
            return ""
        if replica is None or not replica.accepts_reads or replica.machine.restore.is_closed:
            return ""

        error = await self._read(serializable=True)
        if error is None or replica.machine.restore.is_closed:  # A restore may have begun during the read.
            return ""
        if error.reply is not None and is_overloaded(error.reply):
            return ""
        return error.message

    async def _read(self, *, serializable: bool) -> EtcdError | None:
        """Make a read, and return its error or None. Concurrent probes share a read, as they have no rate limit."""
        read = self._reads.get(serializable)
        if read is None or read.done():
            read = asyncio.create_task(self._try_read(serializable=serializable))
            self._reads[serializable] = read
        return await shielded(read)

    async def _try_read(self, *, serializable: bool) -> EtcdError | None:
        keyspace = self._keyspace
        rejection = keyspace.gateway.rejection
        if rejection is None and not serializable:
            # The access policy becomes stale without a quorum, which a serializable probe must tolerate.
            rejection = self._guard.source.rejection

        rpc = EtcdRpc(keyspace.clock.now() + READ_TIMEOUT_S, requires_leader=not serializable)
        if rejection is not None:
            return from_reply(rejection)
        with acting_as(NODE):
            try:
                await keyspace.current_header(rpc, serializable=serializable)
            except EtcdError as error:
                return error.with_traceback(None)  # `_reads` keeps the error, and would keep its frames too.
        return None


def json_page(status: HTTPStatus, document: object) -> Page:
    """Return a response with compact JSON."""
    return Page(status, JSON, json.dumps(document, separators=(",", ":")).encode())


async def _version(version: str, query: Query) -> Page:
    minor = minor_release(version)
    return json_page(HTTPStatus.OK, {"etcdserver": version, "etcdcluster": minor, "storage": minor})


async def _no_problem() -> str:
    return ""


async def _run_checks(checks: Mapping[str, Check], query: Query) -> Page:
    """Run checks, and list their results if one fails or the query has `verbose`."""
    problems = {name: await check() for name, check in checks.items()}
    lines = "".join(f"[-]{name} failed: {why}\n" if why else f"[+]{name} ok\n" for name, why in problems.items())
    if any(problems.values()):
        return Page(HTTPStatus.SERVICE_UNAVAILABLE, TEXT, f"{lines}\n".encode())
    details = lines if "verbose" in query else ""
    return Page(HTTPStatus.OK, TEXT, f"{details}ok\n".encode())
