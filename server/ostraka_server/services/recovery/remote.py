"""Calls the other nodes during a recovery. These RPCs work without any quorum."""

from typing import Final

from google.protobuf.message import DecodeError

from ostraka._transport import Method, Transport, TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1.recovery_pb2 import InspectRequest, InspectResponse, LogPage, ReadLogRequest, ReadLogResponse
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.recovery.survivor import Survivor

INSPECT: Final = Method("/ostraka.v1.Recovery/Inspect", InspectResponse)
READ_LOG: Final = Method("/ostraka.v1.Recovery/ReadLog", ReadLogResponse)

INSPECT_TIMEOUT_S = 2.0
READ_TIMEOUT_S = 10.0


class Nodes:
    """Reaches the `Survivor` of any node, including this one. Each method raises TransportError if that fails."""

    def __init__(self, own: Survivor, roster: Roster, clients: Transport) -> None:
        self._own = own
        self._roster = roster
        self._clients = clients

    async def inspect(self, node: NodeRecord) -> InspectResponse:
        """Return a node's report about its replicas."""
        if node.id == self._roster.own.id:
            return await self._own.inspect()
        address = self._address(node)
        report = await INSPECT.call(self._clients, address, InspectRequest(), INSPECT_TIMEOUT_S)
        if report.node_id != node.id:
            raise TransportError(to_wire(Status.UNAVAILABLE, f"another node is running at {address}"))
        return report

    async def read_log(self, node: NodeRecord, plan: str, group: int, first: int) -> LogPage:
        """Return a page of a group's log from a node that has frozen the groups of this plan."""
        if node.id == self._roster.own.id:
            return await self._own.read_log(group, first)
        address = self._address(node)
        data = b""
        while True:
            request = ReadLogRequest(plan=plan, group=group, first_slot=first, offset=len(data))
            response = await READ_LOG.call(self._clients, address, request, READ_TIMEOUT_S)
            if response.header.node != node.name or not response.data:
                raise TransportError(to_wire(Status.UNAVAILABLE, f"{address} has not returned the log of {node.name}"))
            data += response.data
            if len(data) >= response.size:
                return decode_page(data, first)

    def _address(self, node: NodeRecord) -> str:
        address = self._roster.contact(node).client_address
        if not address:
            raise TransportError(to_wire(Status.UNAVAILABLE, "its client address is unknown"))
        return address


def decode_page(data: bytes, first: int) -> LogPage:
    """Parse the page that starts at the slot `first`. Raises TransportError."""
    try:
        page = LogPage.FromString(data)
    except DecodeError:
        page = LogPage()  # An empty page fails the check below, because slots start at 1.
    if page.through_slot < first:
        raise TransportError(to_wire(Status.INTERNAL, "the response is not a valid page of a log"))
    return page
