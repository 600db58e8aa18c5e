"""Executes the rows of `methods.py` for clients, for other nodes and for the node's own components."""

import asyncio
from inspect import isawaitable
from typing import Any

from google.protobuf.message import DecodeError, Message

from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1.cluster_pb2 import SplitRequest, TransferLeaderRequest
from ostraka_server.api.admin import events
from ostraka_server.api.admin.methods import METHODS, Method
from ostraka_server.api.admin.rpc import AdminRpc, Parts
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.call import NODE, acting_as
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.services.access.guard import client_caller


class Dispatcher:
    """Runs the handler of an administrative RPC, or forwards the RPC to the node that must run it.

    It checks no permissions. The port on which a client's RPC arrives has done that. A client's request that changes
    the cluster is recorded in the event log here, because only this node knows its user.
    """

    def __init__(self, node: Parts) -> None:
        self._node = node

    async def call(self, path: str, request: Message, timeout_s: float) -> Any:
        """Execute an RPC as the current caller, and return its response. Raises RequestFailed."""
        method = METHODS[path]
        rpc = AdminRpc(request, timeout_s, self._node, self.call)
        group = method.at(rpc)

        # Only a client's request is recorded, and not if the leader or the split that it asks for exists already.
        # The routes of those two RPCs return no group in that case.
        caller = client_caller()
        running = self._node.running()
        is_fulfilled = group is None and isinstance(request, SplitRequest | TransferLeaderRequest)
        if caller is None or is_fulfilled or running is None:
            return await self._execute(method, rpc, group)

        user = caller.name  # The request may remove its own user.
        began = self._node.clock.now()

        def record(response: Message | None) -> None:
            """Add the request to the event log. A response of None means that the outcome is unknown."""
            event = events.describe(request, response)
            if event is not None:
                event.user = user
                age_s = self._node.clock.now() - began
                running.events.record(event, age_s=age_s, states=events.repetition_key(request, response))

        try:
            response = await self._execute(method, rpc, group)
        except RequestFailed as failed:
            if not failed.reply.error.detail.surely_not_done:
                record(None)
            raise
        except asyncio.CancelledError:
            record(None)
            raise
        record(response)
        return response

    async def _execute(self, method: Method, rpc: AdminRpc[Any], group: int | None) -> Any:
        """Forward the RPC to the leader of `group`, or run its handler if this node leads it or `group` is None."""
        if group is not None and not rpc.serving.control.forwarder.leads(group):
            forwarder = rpc.serving.control.forwarder
            response = await forwarder.forward(method.path, method.response_type, group, rpc.request, rpc.timeout_s)
        else:
            response = method.handler(rpc)
            if isawaitable(response):
                response = await response

        # The response to a forwarded request keeps the header of the node that has executed it.
        if hasattr(response, "header") and not response.header.node:
            response.header.MergeFrom(self._node.status.header)
        return response

    async def serve_peer(self, path: str, data: bytes, timeout_s: float) -> bytes:
        """Execute an RPC from a replica connection, and return its serialized response. Raises TransportError.

        The connection has authenticated the sender, which has checked the permissions of its own client.
        """
        method = METHODS.get(path)
        if method is None:
            why = "the node does not implement this RPC: upgrade it"
            raise TransportError(to_wire(Status.UNIMPLEMENTED, why, surely_not_done=True))
        try:
            request = method.request_type.FromString(data)
        except DecodeError:
            raise TransportError(errors.invalid(f"the request is not a valid message for {path}").error) from None
        try:
            with acting_as(NODE):
                response: Message = await self.call(path, request, timeout_s)
        except RequestFailed as failed:
            raise TransportError(failed.reply.error) from None
        return response.SerializeToString()
