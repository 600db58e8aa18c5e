"""`Members` reports from which cluster this one was restored, and never guesses that it was not."""

from types import SimpleNamespace

import pytest

from ostraka.v1.cluster_pb2 import Member, MembersRequest
from ostraka_server.api.admin.status import members
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.errors import RequestFailed
from tests.rigs.clocks import virtual_time
from tests.rigs.node.stepped import SteppedNode


@virtual_time
async def test_the_origin_is_reported_only_if_it_could_be_read(clock):
    gateway = SteppedNode(clock).gateway
    node = SimpleNamespace(gateway=gateway, status=SimpleNamespace(members=[Member()]), agreed_unix_ms=lambda _: 0)
    rpc = SimpleNamespace(node=node, request=MembersRequest(with_origin=True), timeout_s=1.0)
    assert (await members(rpc)).restored_from == 0

    gateway.submit = lambda command, timeout_ms, respond, *_, **__: respond(Condition.LOADING.reply("starting"))
    with pytest.raises(RequestFailed, match="starting"):
        await members(rpc)
