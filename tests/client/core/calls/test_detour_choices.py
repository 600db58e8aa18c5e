"""A call takes a detour only after a node's head start, and only through a node that can serve it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from ostraka._core.calls.detours import HEAD_START_S, Detours, TimedOpenings
from ostraka._transport import TransportError
from ostraka._transport.connection import CONNECT_TIMEOUT_S
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.replies import refused


class Scene:
    """A client whose streams to "near" and "far" are open, and whose calls for "new" wait for a connection."""

    def __init__(self, clock) -> None:
        self.clock = clock
        self.ejected = set()
        self.connections = {name: Mock(takes_calls=True, is_connecting=False) for name in ("near", "far")}
        self.openings = TimedOpenings(Mock(open=AsyncMock(side_effect=refused())), clock)
        self.openings.seconds.update(near=0.001, far=0.002)

        nodes = Mock(is_ejected=self.ejected.__contains__, eject=lambda address, *_, **__: self.ejected.add(address))
        self.detours = Detours(nodes, Mock(existing=self.connections.get), self.openings, clock)

    async def send(self, **options) -> str:
        """Send a call for "new", and return the address that gets it."""
        connection, _, _ = await self.detours.send("new", self._queue, **options)
        return connection.address

    def _queue(self, address: str):
        return Mock(address=address), SimpleNamespace(sent=False, answer=asyncio.Future()), self.clock.now()


@pytest.mark.parametrize("fault", [None, "has failed this call", "ejected", "closed", "retired", "reconnecting"])
@virtual_time
async def test_a_detour_leads_through_the_nearest_usable_node(clock, fault):
    scene = Scene(clock)
    scene.connections["near"].takes_calls = fault != "retired"
    scene.connections["near"].is_connecting = fault == "reconnecting"
    if fault == "ejected":
        scene.ejected.add("near")
    elif fault == "closed":
        del scene.connections["near"]

    failed_at = "near" if fault == "has failed this call" else ""
    assert await scene.send(failed_at=failed_at) == ("far" if fault else "near")


@virtual_time
async def test_an_earlier_refused_connection_neither_shortens_the_head_start_nor_ejects_the_node(clock):
    scene = Scene(clock)
    with pytest.raises(TransportError):
        await scene.openings.open("new")
    await clock.sleep(2 * CONNECT_TIMEOUT_S)

    began = clock.now()
    await scene.send()
    assert (clock.now() - began, scene.ejected) == (pytest.approx(HEAD_START_S), set())
