"""The RPCs of several users share one connection, as they do behind a proxy. Each has only the rights of its own user.

An RPC that ran without a caller would have the node's rights, and one that kept the previous caller would have that
user's rights. Both would show here as an allowed request.
"""

from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from ostraka.v1 import kv_pb2 as kv
from ostraka.v1.access_pb2 import READ, WRITE, AccessGrant, PolicyChange
from tests.rigs.http2_client import DATA, END_HEADERS, END_STREAM, HEADERS, Http2Client, connect, frame, message
from tests.rigs.node.listening import ETCD_PREFIX, bearer, guarded_node
from tests.server.api.grpc.echo import on_new_loop
from tests.simulation.stack.helpers.access_setup import new_user

USERS = "alice", "bob"
CALLERS = (*USERS, *USERS, "root", "stranger", None)
"""The stranger's token is unknown, and None sends no token."""
BURSTS = (*(30 * [1]), *(10 * [2, 5]), 300)
"""The numbers of requests that are sent together. The last burst takes a connection several turns."""
OK, INVALID_ARGUMENT, PERMISSION_DENIED, UNAUTHENTICATED = 0, 3, 7, 16


class Api(NamedTuple):
    setting: str
    put: str
    get: str
    without_token: int


APIS = {
    "native": Api("listen_client", "/ostraka.v1.KV/Put", "/ostraka.v1.KV/Get", UNAUTHENTICATED),
    "etcd": Api("listen_etcd", "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", INVALID_ARGUMENT),
}


class Attempt(NamedTuple):
    """A put of a new key that belongs to `owner`, or a get of that user's secret."""

    caller: str | None
    owner: str
    is_put: bool
    number: int

    @property
    def key(self) -> bytes:
        return f"{self.owner}/{self.number if self.is_put else 'secret'}".encode()

    @property
    def request(self) -> bytes:
        """The request. Both APIs encode keys and values alike."""
        return kv.PutRequest(key=self.key, value=b"value" if self.is_put else b"").SerializeToString()

    def expected(self, api: Api) -> int:
        if self.caller in ("root", self.owner):
            return OK
        return {None: api.without_token, "stranger": UNAUTHENTICATED}.get(self.caller, PERMISSION_DENIED)


def user_with_own_keys(name: str) -> list[PolicyChange]:
    starts = name.encode(), ETCD_PREFIX + name.encode()
    return new_user(
        name, [AccessGrant(permission=each, start=at + b"/", end=at + b"0") for at in starts for each in (READ, WRITE)]
    )


async def send_together(client: Http2Client, api: Api, attempts: list[Attempt], random: Random) -> dict[int, Attempt]:
    """Send the attempts, and return them by their streams. Some bodies follow the headers of later requests."""
    streams, frames, late = {}, [], []
    for attempt in attempts:
        streams[stream := client.new_stream()] = attempt
        block = client.header_block(api.put if attempt.is_put else api.get, bearer(attempt.caller))
        frames.append(frame(HEADERS, END_HEADERS, stream, block))
        random.choice((frames, frames, late)).append(frame(DATA, END_STREAM, stream, message(attempt.request)))
    random.shuffle(late)
    client.send(*frames, *late[::2])
    await client.round_trip()
    client.send(*late[1::2])
    return streams


@pytest.mark.scaled
@pytest.mark.parametrize("api", APIS.values(), ids=list(APIS))
@on_new_loop
async def test_interleaved_users_never_get_the_rights_of_another_or_of_the_node(api: Api, tmp_path: Path) -> None:
    random, numbers, written = Random(1), count(), {b"alice/secret", b"bob/secret"}
    users = (change for name in USERS for change in user_with_own_keys(name))
    async with guarded_node(tmp_path, *users) as config, connect(getattr(config, api.setting)) as client:
        for key in written:
            request = kv.PutRequest(key=key, value=b"value of " + key).SerializeToString()
            assert (await client.call(api.put, request, bearer("root"))).status == OK
        for size in BURSTS:
            attempts = [
                Attempt(random.choice(CALLERS), random.choice(USERS), random.random() < 0.5, next(numbers))
                for _ in range(size)
            ]
            for stream, attempt in (await send_together(client, api, attempts, random)).items():
                response, is_allowed = await client.response(stream), attempt.expected(api) == OK
                assert response.status == attempt.expected(api), (attempt, response.details)
                assert (b"value of " + attempt.key in response.body) == (is_allowed and not attempt.is_put)
                written |= {attempt.key} if is_allowed else set()
        everything = kv.RangeRequest(key=b"a", range_end=b"c").SerializeToString()
        (found,) = (await client.call(api.get.replace("Get", "Range"), everything, bearer("root"))).messages
        assert {each.key for each in kv.RangeResponse.FromString(found).kvs} == written
