"""etcdctl works unchanged, through a node that has no replica of the pinned shard."""

import signal
import subprocess

import pytest

from tests.etcd.clients.etcdctl import Etcdctl
from tests.etcd.differential.connection import Connection
from tests.etcd.servers import DevCluster, wait_for

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.ci]


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    return [process.stdout.readline().strip() for _ in range(count)]


@pytest.fixture
def etcdctl(remote_etcd: Connection) -> Etcdctl:
    return Etcdctl(remote_etcd.address)


def test_put_get_del_txn_and_compaction(etcdctl: Etcdctl) -> None:
    first = etcdctl.json("put", "a", "1")["header"]["revision"]
    assert etcdctl.words("put", "a", "2", "--prev-kv") == ["OK", "a", "1"]
    assert etcdctl.words("txn", stdin='value("a") = "2"\n\nput b 3\nget a\n\ndel a\n\n') == ["SUCCESS", "OK", "a", "2"]
    assert etcdctl.words("get", "", "--prefix", "--order=DESCEND") == ["b", "3", "a", "2"]
    assert etcdctl.words("get", "a", f"--rev={first}") == ["a", "1"]
    assert etcdctl.words("compaction", str(first + 1)) == ["compacted", "revision", str(first + 1)]
    assert "required revision has been compacted" in etcdctl.run("get", "a", f"--rev={first}").stderr
    assert etcdctl.words("del", "a", "--from-key") == ["2"]


def test_watch(etcdctl: Etcdctl) -> None:
    first = etcdctl.json("put", "a", "1")["header"]["revision"]
    with etcdctl.started("watch", "a", "--prefix", "--prev-kv", f"--rev={first}") as watch:
        assert lines(watch, 3) == ["PUT", "a", "1"]
        etcdctl.words("del", "a")
        assert lines(watch, 5) == ["DELETE", "a", "1", "a", ""]


def test_lease(etcdctl: Etcdctl) -> None:
    lease = etcdctl.words("lease", "grant", "3600")[1]
    etcdctl.words("put", "a", "1", f"--lease={lease}")
    etcdctl.words("put", "a", "2", "--ignore-lease")
    assert etcdctl.words("lease", "list") == ["found", "1", "leases", lease]
    assert etcdctl.words("lease", "keep-alive", "--once", lease)[-1] == "TTL(3600)"
    assert etcdctl.words("lease", "timetolive", "--keys", lease)[-1] == "keys([a])"
    assert etcdctl.words("lease", "revoke", lease)[-1] == "revoked"
    assert etcdctl.words("get", "a") == []


def test_lock_waits_for_the_holder(etcdctl: Etcdctl) -> None:
    with etcdctl.started("lock", "job", "--ttl=3600") as holder:
        (key,) = lines(holder, 1)
        assert key.startswith("job/")
        with etcdctl.started("lock", "job", "--ttl=3600", "echo", "acquired") as waiter:
            wait_for("the waiter's key", lambda: etcdctl.json("get", "job/", "--prefix")["count"] == 2)
            assert waiter.poll() is None
            holder.send_signal(signal.SIGINT)
            assert (lines(waiter, 1), waiter.wait(), holder.wait()) == (["acquired"], 0, 0)


def test_elect_announces_each_leader(etcdctl: Etcdctl) -> None:
    with etcdctl.started("elect", "boss", "first") as first:
        assert lines(first, 2)[1] == "first"
        with (
            etcdctl.started("elect", "--listen", "boss") as observer,
            etcdctl.started("elect", "boss", "next") as rival,
        ):
            assert lines(observer, 2)[1] == "first"
            first.send_signal(signal.SIGINT)
            assert (lines(rival, 2)[1], lines(observer, 2)[1]) == ("next", "next")


def test_members_and_endpoints(etcdctl: Etcdctl, dev_etcd: DevCluster) -> None:
    members = {member["ID"]: member["clientURLs"] for member in etcdctl.json("member", "list")["members"]}
    holder, other = [f"http://{dev_etcd.with_replica}"], [f"http://{dev_etcd.without_replica}"]
    assert sorted(members.values()) == sorted([holder, other])
    statuses = [each["Status"] for each in etcdctl.json("endpoint", "status", "--cluster")]
    assert {status["header"]["member_id"] for status in statuses} == members.keys()
    assert [members[status["leader"]] for status in statuses] == [holder, holder]
    assert {status["version"] for status in statuses} == {"3.6.6"}
    assert [each["health"] for each in etcdctl.json("endpoint", "health", "--cluster")] == [True, True]
    assert etcdctl.words("alarm", "list") == []
    assert etcdctl.run("defrag").returncode == 0


def test_hashkv_agrees_between_nodes_and_follows_the_data(etcdctl: Etcdctl) -> None:
    def hashes_after_put(value: str) -> set[int]:
        etcdctl.words("put", "a", value)
        return {each["HashKV"]["hash"] for each in etcdctl.json("endpoint", "hashkv", "--cluster")}

    (before,), (after,) = hashes_after_put("1"), hashes_after_put("2")
    assert before != after


def test_unsupported_commands_name_their_alternative(etcdctl: Etcdctl) -> None:
    for command, alternative in ((("member", "remove", "1"), "ostraka node"),):
        result = etcdctl.run(*command)
        assert result.returncode != 0 and "Unimplemented" in result.stderr and alternative in result.stderr, command
