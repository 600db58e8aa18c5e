"""etcd's Snapshot method. A child process creates an ordinary backup, and this node relays its requests and its output.

The child (`ostraka/backup/_streaming.py`) runs the SDK's `create_backup`, so there is one implementation of cuts, holds
and confirmation, and its hashing and file I/O share neither the node's event loop nor its GIL. Its only connection is a
socket pair (`ostraka/_transport/relay.py`), so it needs no credentials, and works on a node without replicas.

DESIGN.md has the invariants.
"""

import asyncio
import logging
import os
import shutil
import sys
from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path
from socket import socket, socketpair
from subprocess import DEVNULL, PIPE, Popen
from typing import Final, NamedTuple

from ostraka._transport import EXCHANGE, relay
from ostraka._util.background import Background, shielded
from ostraka.errors import Status
from ostraka.v1.backup_pb2 import HoldRequest
from ostraka_server.api.admin.dispatcher import Dispatcher
from ostraka_server.api.etcd.errors import EtcdError, from_reply
from ostraka_server.api.etcd.keyspace import EtcdRpc, Keyspace
from ostraka_server.api.etcd.maintenance import minor_release
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls.call import NODE, await_reply, current_caller
from ostraka_server.routing.gateway.unary import timeout_ms
from ostraka_server.rules.commands.table import HOLD
from ostraka_server.services.status.node_status import NodeStatus
from ostraka_server.wire import etcd_pb2 as etcd

DIRECTORY: Final = "backup.tmp"
"""The directory in the data directory that has the backup until it has been sent."""

COMMAND: Final = (sys.executable, "-P", "-m", "ostraka.backup._streaming")

MARGIN_BYTES: Final = 64 << 20
"""A backup fails this far above the disk reserve, so that it never makes the node reject writes."""

STOP_S: Final = 5.0
"""The time that the child process has for releasing its hold, before it is killed."""


class _Part(NamedTuple):
    """A part of a backup, which begins with the number of remaining bytes."""

    body: bytes
    sent: asyncio.Event
    """Setting this event requests the next part."""


_Output = asyncio.Queue[_Part | EtcdError | None]
"""The parts of a backup, followed by None if it is complete, or else by an error."""

log = logging.getLogger("ostraka.etcd")


class SnapshotService:
    """Implements `etcdserverpb.Maintenance/Snapshot`, between `open` and `close`."""

    def __init__(self, keyspace: Keyspace, status: NodeStatus, admin: Dispatcher, data_dir: Path, version: str) -> None:
        self._keyspace = keyspace
        self._status = status
        self._admin = admin
        self._directory = data_dir / DIRECTORY
        self._storage_version = minor_release(version)
        self._is_open = False
        self._one_at_a_time = asyncio.Lock()
        self._background = Background()

    async def open(self) -> None:
        """Remove the files that a crash has left behind."""
        await asyncio.to_thread(shutil.rmtree, self._directory, ignore_errors=True)
        self._is_open = True

    async def close(self) -> None:
        """End the child process, if there is one."""
        self._is_open = False
        await self._background.cancel()

    async def snapshot(self, request: etcd.Empty, rpc: EtcdRpc) -> AsyncGenerator[etcd.SnapshotResponse]:
        """Stream a backup of the whole cluster, and then its SHA-256 hash."""
        caller = current_caller()
        output = _Output()
        saving = self._background.start(self._save(output))
        try:
            while (item := await output.get()) is not None:
                if isinstance(item, EtcdError):
                    raise item

                # The caller may lose its permission while it reads. A hold needs the same one as a snapshot.
                rejection = caller.recheck(HOLD, HoldRequest())
                if rejection is not None:
                    raise from_reply(rejection)

                self._keyspace.gateway.observer.count(caller, b"", len(item.body))
                yield etcd.SnapshotResponse(
                    remaining_bytes=int.from_bytes(item.body[: relay.REMAINING_BYTES]),
                    blob=item.body[relay.REMAINING_BYTES :],
                    version=self._storage_version,
                )
                item.sent.set()
        finally:
            saving.cancel()

    async def _save(self, output: _Output) -> None:
        """Wait for any earlier snapshot to end, and write a backup to `output`. Its outcome is always added last."""
        outcome: EtcdError | None = EtcdError(Status.UNAVAILABLE, "the node is starting or stopping: try again")
        try:
            async with self._one_at_a_time:
                serving = self._status.serving()
                if self._is_open and serving is not None:
                    outcome = await self._run_process(output, serving.replicas.reserve.needed_bytes + MARGIN_BYTES)
        except OSError as error:
            outcome = _failure(f"its process could not be started ({error}); run `ostraka backup create`")
        finally:
            output.put_nowait(outcome)

    async def _run_process(self, output: _Output, free_bytes_min: int) -> EtcdError | None:
        """Run the child process. After one cancellation, this still waits until it and its files are gone."""
        clock = self._keyspace.clock
        process, connection = self._start_process(free_bytes_min)
        relaying = asyncio.create_task(relay.serve(connection, partial(self._execute, output)))
        ended = asyncio.get_running_loop().run_in_executor(None, self._clean_up_after, process)
        try:
            stderr = await shielded(ended)
        finally:
            # After a cancellation, the process is still running. It gets `STOP_S` to exit, but a second cancellation
            # kills it immediately. The signals have no effect if it has ended already.
            process.terminate()
            kill_timer = clock.call_at(clock.now() + STOP_S, process.kill)
            try:
                await shielded(ended)
            finally:
                kill_timer.cancel()
                process.kill()
                relaying.cancel()

        if not process.returncode:
            return None
        log.warning("a snapshot for etcd's API has failed", extra=fields(exit_status=process.returncode, why=stderr))
        _, _, last_line = stderr.rpartition("\n")
        return _failure(last_line or f"its process has ended with status {process.returncode}; try again")

    def _start_process(self, free_bytes_min: int) -> tuple[Popen[bytes], socket]:
        """Return the child process and its socket. Unlike uvloop, Popen does not copy the node's page tables."""
        directory = str(self._directory)
        ours, theirs = socketpair()
        command = (*COMMAND, directory, str(free_bytes_min))
        variables = os.environ | {"SQLITE_TMPDIR": directory}
        with ours, theirs:  # Both ends are closed even if the start fails, so the caller gets a duplicate.
            process = Popen(command, stdin=theirs.fileno(), stdout=DEVNULL, stderr=PIPE, env=variables)
            return process, ours.dup()

    def _clean_up_after(self, process: Popen[bytes]) -> str:
        """Wait for the process, remove its files, and return its standard error."""
        _, stderr = process.communicate()
        shutil.rmtree(self._directory, ignore_errors=True)
        return stderr.decode(errors="replace").strip()

    async def _execute(self, output: _Output, name: str, body: bytes, timeout_s: float) -> bytes:
        """Execute a request of the child process: a command, an administrative RPC, or the output of a part.

        Requests run as the node, so the child can release its compaction hold even if the client has been denied.
        """
        if name == EXCHANGE:
            submit = partial(self._keyspace.gateway.submit, body, timeout_ms(timeout_s), caller=NODE)
            return (await await_reply(submit)).SerializeToString()
        if name != relay.OUTPUT:
            return await self._admin.serve_peer(name, body, timeout_s)

        sent = asyncio.Event()
        output.put_nowait(_Part(body, sent))
        await sent.wait()
        return b""


def _failure(why: str) -> EtcdError:
    """Return the error of a failed backup. etcdctl would retry UNAVAILABLE forever, and a backup job must end."""
    return EtcdError(Status.ABORTED, f"the snapshot has failed: {why}")
