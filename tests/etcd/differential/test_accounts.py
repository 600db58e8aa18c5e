"""Random requests to the Auth service, and reads and writes by its users, have the same results as in etcd."""

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from random import Random
from typing import Any

import pytest

from ostraka.errors import Status
from tests.e2e.commands import OSTRAKA, output
from tests.etcd.differential.connection import TIMEOUT_S
from tests.etcd.servers import running_etcd, running_ostraka

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.ci]

type Step = tuple[str, str, dict[str, Any]]
"""The user whose latest token is sent, the path after `/v3/`, and the request."""

STEPS = 200

USERS, ROLES = ("ann", "bob"), ("one", "two")
RANGES = ((b"a", b""), (b"b", b""), (b"c", b"e"), (b"d", b"g"), (b"f", b"\0"))
"""The ranges of permissions. Their keys differ, because etcd can list a range twice if another has the same key."""


def login(name: str, password: str = "secret") -> Step:
    return "", "auth/authenticate", {"name": name, "password": password}


def span(key: bytes, range_end: bytes = b"") -> dict[str, str]:
    return {"key": b64encode(key).decode(), "range_end": b64encode(range_end).decode()}


def random_steps(random: Random) -> Iterator[Step]:
    """Yield one request, and the logins that it needs. Most requests come from root."""
    user, role, keys = random.choice(USERS), random.choice(ROLES), span(*random.choice(RANGES))
    kind = random.choice(("READ", "WRITE", "READWRITE"))
    requests: list[tuple[int, str, dict[str, Any]]] = [
        (2, "auth/user/add", {"name": user, "password": "secret"}),
        (1, "auth/user/delete", {"name": user}),
        (8, "auth/user/grant", {"user": user, "role": role}),
        (2, "auth/user/revoke", {"name": user, "role": role}),
        (3, "auth/user/get", {"name": user}),
        (1, "auth/user/list", {}),
        (4, "auth/role/add", {"name": role}),
        (1, "auth/role/delete", {"role": role}),
        (14, "auth/role/grant", {"name": role, "perm": {"permType": kind, **keys}}),
        (4, "auth/role/revoke", {"role": role, **keys}),
        (5, "auth/role/get", {"role": role}),
        (1, "auth/role/list", {}),
        (20, "kv/range", random.choice((keys, span(b"c", b"g"), span(b"e"), span(b"b", b"c")))),
        (10, "kv/deleterange", random.choice((keys, span(b"d"), span(b"z")))),
    ]
    ((_, path, request),) = random.choices(requests, [weight for weight, _, _ in requests])
    yield random.choice(USERS) if path.startswith("kv/") or random.random() < 0.2 else "root", path, request
    if path == "auth/user/add":
        yield login(user)
    if path == "auth/user/delete":  # etcd 3.4 reports an invalid token in its own way for each method.
        yield from (("root", "auth/user/add", {"name": user, "password": "secret"}), login(user))


def program(seed: int) -> Iterator[Step]:
    yield from (("", "auth/user/add", {"name": name, "password": "secret"}) for name in ("", *USERS))
    yield from (("", "auth/enable", {}), ("", "auth/user/add", {"name": "root", "password": "secret"}))
    yield from (("", "auth/enable", {}), ("", "auth/user/grant", {"user": "root", "role": "root"}))
    yield from (("", "auth/role/list", {}), ("", "auth/role/get", {"role": "root"}), ("", "auth/disable", {}))
    yield from (("", "auth/role/add", {"name": name}) for name in ("", "root", "root"))
    yield from (login("root"), ("", "auth/enable", {}), ("", "auth/user/list", {}), *map(login, ("root", *USERS)))
    yield from (login("root", "wrong"), login("nobody"), ("root", "auth/enable", {}), ("ann", "auth/disable", {}))
    yield from (("root", "auth/user/delete", {"name": "root"}), ("root", "auth/role/delete", {"role": "root"}))
    yield "root", "auth/user/revoke", {"name": "root", "role": "root"}
    yield "root", "auth/user/get", {"name": "nobody"}
    random = Random(seed)
    for _ in range(STEPS):
        yield from random_steps(random)
    yield from (("root", "auth/user/changepw", {"name": name, "password": "new"}) for name in ("ann", "nobody"))
    yield from (("ann", "kv/range", span(b"a")), login("ann"), login("ann", "new"), ("root", "auth/disable", {}))
    yield "", "kv/range", span(b"a")


class Server:
    """A connection to a JSON port, with the latest token of each user."""

    def __init__(self, address: str) -> None:
        self.http = HTTPConnection(address, timeout=TIMEOUT_S)
        self._tokens: dict[str, str] = {}

    def close(self) -> None:
        self.http.close()

    def execute(self, user: str, path: str, request: dict[str, Any]) -> tuple[int, Any]:
        """Return the gRPC status code, and the message of the error or the response without its header."""
        headers = {"Authorization": self._tokens[user]} if user else {}
        self.http.request("POST", f"/v3/{path}", json.dumps(request).encode(), headers)
        body = json.loads(self.http.getresponse().read())
        if "token" in body:
            self._tokens[request["name"]] = body.pop("token")
        body.pop("header", None)
        return (body["code"], body["message"]) if "code" in body else (0, body)


def test_a_random_program_has_the_same_results(tmp_path_factory: pytest.TempPathFactory) -> None:
    with (
        running_etcd(tmp_path_factory.mktemp("etcd")) as address,
        running_ostraka(tmp_path_factory.mktemp("ostraka"), OSTRAKA_ETCD_ROOT_IS_ADMIN="true") as cluster,
        closing(Server(address)) as theirs,
        closing(Server(cluster.http_without_replica)) as ours,
    ):
        results = [(step, ours.execute(*step), theirs.execute(*step)) for step in program(seed=0)]
    assert [each for each in results if each[1] != each[2]] == []
    assert {code for (_, path, _), (code, _), _ in results if path.startswith("kv/")} == {
        0,
        Status.PERMISSION_DENIED,
        Status.UNAUTHENTICATED,
    }


def lease_program() -> Iterator[Step]:
    """Root finds and revokes a lease of another user."""
    yield from map(login, ("root", "ann"))
    yield "root", "auth/role/add", {"name": "one"}
    yield "root", "auth/role/grant", {"name": "one", "perm": {"permType": "READWRITE", **span(b"a")}}
    yield "root", "auth/user/grant", {"user": "ann", "role": "one"}
    yield login("ann")
    yield "ann", "lease/grant", {"ID": 7, "TTL": 3600}
    yield "root", "lease/leases", {}
    yield "ann", "kv/put", {"key": span(b"a")["key"], "lease": 7}
    for _ in range(2):
        yield "root", "lease/leases", {}
        yield "root", "lease/timetolive", {"ID": 7, "keys": True}
        yield "root", "lease/revoke", {"ID": 7}
        yield "root", "kv/range", span(b"a")


def test_a_root_that_is_no_admin_manages_leases_as_in_etcd(tmp_path_factory: pytest.TempPathFactory) -> None:
    token = tmp_path_factory.mktemp("token") / "ada"
    with (
        running_etcd(tmp_path_factory.mktemp("etcd")) as address,
        running_ostraka(tmp_path_factory.mktemp("ostraka")) as cluster,
        closing(Server(address)) as theirs,
        closing(Server(cluster.http_without_replica)) as ours,
    ):
        for command in (
            "role grant admins admin",
            "user add ada --role admins",
            f"token create ada --ttl 1d --output {token}",
        ):
            output(OSTRAKA, *command.split(), "--endpoints", cluster.endpoints)
        for server in (ours, theirs):
            for name in ("root", "ann"):
                server.execute("", "auth/user/add", {"name": name, "password": "secret"})
            server.execute("", "auth/user/grant", {"user": "root", "role": "root"})
        ours.execute(*login("ada", token.read_text().strip()))
        assert ours.execute("ada", "auth/enable", {}) == theirs.execute("", "auth/enable", {}) == (0, {})

        for step in lease_program():
            results = ours.execute(*step), theirs.execute(*step)
            for _, body in results:
                if "grantedTTL" in body:
                    del body["TTL"]  # It depends on time.
            assert results[0] == results[1], step
