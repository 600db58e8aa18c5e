"""Every unary RPC responds to any request, or returns an error.

Administrative RPCs are sent over the replica connections, and the others to the client port.
"""

from random import Random

import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.admin.methods import METHODS
from ostraka_server.api.v1.services import Services
from ostraka_server.services.access.etcd_accounts import CHANGE_ACCOUNTS
from ostraka_server.services.cluster.etcd import SET_ALARM
from ostraka_server.wire.membership_pb2 import SetAlarmRequest, SetAlarmResponse
from ostraka_server.wire.policy_pb2 import ChangeAccountsRequest, ChangeAccountsResponse
from tests.fuzz.mutation import mutate
from tests.fuzz.shapes import fill
from tests.server.routing.peers.whole_nodes import responder, send
from tests.simulation.stack.helpers.rpcs import Rpc
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host
from tests.simulation.stack.simulator.streams import Credentials

pytestmark = [pytest.mark.fuzz, pytest.mark.deep]

CASES = 30
"""The number of requests for each RPC."""

MUTATED_SHARE = 0.2

RPCS: dict[str, tuple[type[Message], type[Message]]] = {
    f"/{service.full_name}/{method.name}": (GetMessageClass(method.input_type), GetMessageClass(method.output_type))
    for file in Services.files
    for service in file.services_by_name.values()
    for method in service.methods
    if not (method.client_streaming or method.server_streaming)
} | {
    SET_ALARM.path: (SetAlarmRequest, SetAlarmResponse),
    CHANGE_ACCOUNTS.path: (ChangeAccountsRequest, ChangeAccountsResponse),
}
"""The types of the request and the response, by the path of the RPC."""


@pytest.mark.parametrize("service", sorted({path.split("/")[1] for path in RPCS}))
def test_any_request_gets_a_response_or_an_error_and_stops_no_node(service: str) -> None:
    fuzz(service, seed=0)


async def _send(source: Host, target: Host, path: str, request: bytes) -> bytes | Error:
    if path in METHODS:
        return await send(source, target, path, request)
    rpc = Rpc(target, path, Credentials(), timeout_s=2.0).send(request)
    result: Message = await rpc.receive()
    return result if isinstance(result, Error) else result.SerializeToString()


def fuzz(service: str, seed: int) -> None:
    """Send random requests for the RPCs of one service between three nodes. An unhandled exception fails the run."""
    random = Random(f"{seed} {service}")
    paths = [path for path in RPCS if path.startswith(f"/{service}/")]

    async def scenario(cluster: Cluster) -> None:
        client, responses = cluster.client(), 0
        await client.put("key 1", "1")
        await client.split("k")
        for path in paths * CASES:
            (request_type, response_type), (source, target) = RPCS[path], random.sample(cluster.nodes, 2)
            request = fill(request_type(), random).SerializeToString()
            if random.random() < MUTATED_SHARE:
                request = mutate(request, [request], random)
            if isinstance(result := await _send(source, target, path, request), Error):
                is_fault = result.code in (Status.INTERNAL, Status.UNIMPLEMENTED)
                assert result.message and not is_fault, (path, request.hex(), result)
            else:
                response_type.FromString(result)
                responses += 1
        assert responses, "no request got past the validation"
        await cluster.sleep(2.0)
        for host in cluster.nodes:
            assert await responder(host, host) == host.name

    run(scenario, seed=seed)
