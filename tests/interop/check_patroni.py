"""Patroni keeps its primary when the store's leader is killed, and promotes the replica when the primary dies."""

import base64
import json
import os
import signal
from contextlib import suppress
from pathlib import Path
from time import perf_counter

from ostraka.testing._devcluster.ports import find_free
from tests.interop.programs import Programs, kill, until
from tests.interop.store import SecuredStore, Store, fetch

LEADER_KEY = "/service/interop/leader"
TTL_SECONDS = 30  # This is Patroni's default, as is its `retry_timeout` of 10 seconds.


class Member:
    """A Patroni process and its PostgreSQL server."""

    def __init__(self, name: str, etcd3: dict[str, object], programs: Programs) -> None:
        self.name, self._programs = name, programs
        self._api, address = (f"127.0.0.1:{port}" for port in find_free(2))
        self._url = f"postgresql://postgres@{address}/postgres"
        settings = {
            "scope": "interop",
            "name": name,
            "etcd3": etcd3,
            "restapi": {"listen": self._api, "connect_address": self._api},
            "watchdog": {"mode": "off"},
            # Without a locale, the default encoding is SQL_ASCII, for which psycopg returns bytes instead of text.
            "bootstrap": {"dcs": {"ttl": TTL_SECONDS, "loop_wait": 2}, "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(programs.directory / name),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": str(programs.directory), "shared_buffers": "16MB"},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        self._process = programs.start(name, "patroni", programs.write(f"{name}.yml", json.dumps(settings)))
        programs.cleanup.callback(self.crash)

    def has_role(self, role: str) -> bool:
        """Whether Patroni's health check for "primary" or "replica" passes."""
        return fetch(self._api, f"/{role}")[0] == 200

    def sql(self, statement: str) -> str:
        return self._programs.output("psql", "--no-psqlrc", "--tuples-only", "--no-align", "-c", statement, self._url)

    def crash(self) -> None:
        """Kill Patroni, so that it cannot release its lease, and stop PostgreSQL without a checkpoint."""
        kill(self._process)
        pid_file = self._programs.directory / self.name / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            pid = int(pid_file.read_text().split()[0])  # Patroni starts PostgreSQL in a separate session.
            if Path(f"/proc/{pid}/cwd").resolve(strict=True) == pid_file.parent.resolve():
                os.kill(pid, signal.SIGQUIT)
                until(lambda: not pid_file.exists(), f"PostgreSQL of {self.name} has stopped")


def test_patroni_keeps_its_primary_and_fails_over(store: Store, programs: Programs) -> None:
    # Without `use_proxies`, Patroni follows the member list to `listen_etcd_http`, which `ostraka dev` also opens.
    first = Member("first", {"hosts": store.grpc, "use_proxies": True}, programs)
    until(lambda: first.has_role("primary"), "the first member is the primary")
    second = Member("second", {"hosts": store.grpc}, programs)
    until(lambda: second.has_role("replica"), "the second member is a replica")
    first.sql("create table orders as select 1 as id")
    leader_key = store.get(LEADER_KEY)
    assert base64.b64decode(leader_key["value"]) == b"first"

    with store.leader_killed():
        # The primary must outlast its lease, which proves that the remaining nodes accept its renewals.
        end = perf_counter() + TTL_SECONDS * 1.5

        def has_outlasted_its_lease() -> bool:
            assert first.sql("select pg_is_in_recovery()") == "f"
            return perf_counter() > end

        until(has_outlasted_its_lease, "the lease's TTL has passed")
        assert store.get(LEADER_KEY) == leader_key
        first.sql("insert into orders values (2)")
    assert "demot" not in programs.log("first").lower()
    until(lambda: second.sql("select count(*) from orders") == "2", "the replica has both rows")

    first.crash()
    until(lambda: second.has_role("primary"), "the second member is the primary")
    until(lambda: second.sql("select pg_is_in_recovery()") == "f", "PostgreSQL has completed the promotion")
    second.sql("insert into orders values (3)")
    assert second.sql("select count(*) from orders") == "3"
    assert base64.b64decode(store.get(LEADER_KEY)["value"]) == b"second"
    assert "Unexpected exception" not in programs.log("first") + programs.log("second")


def test_patroni_works_as_a_restricted_user_with_a_token(secured: SecuredStore, programs: Programs) -> None:
    ca, certificate, key = secured.copy_certificates("patroni", programs)
    secured.access.grant("patroni", "read,write", prefix="etcd//service/")
    secured.access.add_user("patroni", roles="patroni")
    login = {"username": "patroni", "password": secured.access.create_token("patroni").token}
    tls = {"protocol": "https", "cacert": ca, "cert": certificate, "key": key}
    member = Member("only", {"hosts": [secured.grpc], **tls, **login}, programs)
    until(lambda: member.has_role("primary"), "the member is the primary")
    assert "permission denied" not in programs.log("only")
