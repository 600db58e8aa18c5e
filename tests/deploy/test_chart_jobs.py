"""The programs of the chart's Jobs keep certificates and users up to date, and form a cluster only once.

A dictionary replaces the Kubernetes API here. tests/interop/check_helm.py runs the Jobs against a real one.
"""

import copy
import importlib
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from ostraka import Client
from ostraka.testing import Cluster
from ostraka.v1.access_pb2 import BACKUP
from ostraka_server.base.config import ConfigError
from scripts.manifests import CHART
from tests.deploy import kubernetes

pytestmark = pytest.mark.e2e

HOSTS = ["shop-0", "*.shop.default.svc"]


@pytest.fixture(scope="module")
def jobs() -> Iterator[SimpleNamespace]:
    """The programs, which import each other as top-level modules."""
    names = [path.stem for path in (CHART / "files").glob("*.py")]
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(CHART / "files")
        yield SimpleNamespace(**{name: importlib.import_module(name) for name in names})
    for name in names:
        del sys.modules[name]


class FakeApi:
    def __init__(self, jobs: SimpleNamespace) -> None:
        self.objects: dict[str, Any] = {}
        self._jobs = jobs

    def request(self, method: str, path: str, body: Any = None) -> Any:
        if method == "POST":
            path += f"/{body['metadata']['name']}"
            assert path not in self.objects
        elif path not in self.objects:
            raise self._jobs.api.ApiError("not found", 404)
        self.objects[path] = body or self.objects[path]
        return copy.deepcopy(self.objects[path])

    def renew(self, hosts: list[str] = HOSTS, clients: tuple[str, ...] = ("admin",), days: int = 0) -> set[str]:
        """Run the Job as if `days` had passed, and return the names of the Secrets that it has written."""
        before = dict(self.objects)
        self._jobs.certificates.renew(self, "shop", hosts, list(clients), datetime.now(UTC) + timedelta(days=days))
        return {path.removeprefix("secrets/shop-") for path in self.objects if before.get(path) != self.objects[path]}


@pytest.fixture
def api(jobs: SimpleNamespace) -> FakeApi:
    return FakeApi(jobs)


@pytest.mark.long
def test_only_missing_and_outdated_certificates_are_issued_and_the_cas_stay(api: FakeApi) -> None:
    assert api.renew() == {"ca", "client-ca", "node", "admin"}
    assert api.renew(days=240) == set()
    assert api.renew(clients=("admin", "reports")) == {"reports"}
    assert api.renew(hosts=[*HOSTS, "db.example"]) == {"node"}
    assert api.renew(days=250) == {"node", "admin"}
    assert api.objects["secrets/shop-node"]["data"]["ca.crt"] == api.objects["secrets/shop-ca"]["data"]["tls.crt"]


@pytest.mark.parametrize(
    ("owner", "message"), [("shop-certs", "shop-ca is missing"), ("other", "was not created by this Job")]
)
def test_a_certificate_from_another_ca_is_not_replaced(jobs, api: FakeApi, owner: str, message: str) -> None:
    api.objects["secrets/shop-node"] = {"metadata": {"labels": {"app.kubernetes.io/name": owner}}}
    with pytest.raises(jobs.certificates.Rejected, match=message):
        api.renew()
    assert list(api.objects) == ["secrets/shop-node"]


def test_a_cluster_is_formed_until_that_has_succeeded_and_never_again(jobs, api: FakeApi) -> None:
    api.objects["configmaps/shop-setup"] = {"metadata": {}}
    outcomes = [ConnectionError(), None, None]

    def init() -> None:
        if error := outcomes.pop(0):
            raise error

    with pytest.raises(ConnectionError):
        jobs.configure.form_once(api, "shop", init)
    for _ in range(2):
        jobs.configure.form_once(api, "shop", init)
    assert len(outcomes) == 1


def test_only_the_current_job_deletes_other_jobs_and_replaces_pods(jobs) -> None:
    earlier = {"shop-setup-aaaaaaaa": [], "shop-certs-aaaaaaaa": []}
    staying = {"shop-setup-bbbbbbbb": [], "shop-certs-by-hand": [], "shop-certs-29000000": [{"kind": "CronJob"}]}
    owners = earlier | staying

    def request(method: str, path: str, body: Any = None, group: str = "") -> Any:
        if method == "DELETE":
            return owners.pop(path.removeprefix("jobs/"))
        if path == "statefulsets/shop":
            return {"metadata": {"annotations": {"ostraka/run": "bbbbbbbb"}}}
        return {"items": [{"metadata": {"name": it, "uid": it, "ownerReferences": owners[it]}} for it in owners]}

    api = SimpleNamespace(request=request, namespace="default")
    with pytest.raises(jobs.update.NotNow, match="other values"):
        jobs.preflight.delete_other_jobs(api, "shop", "aaaaaaaa")
    with pytest.raises(jobs.update.NotNow, match="other values"):
        jobs.update.replace_next(jobs.configure.StatefulSetInCluster(api, "shop", "aaaaaaaa"))
    assert owners == earlier | staying

    with pytest.raises(jobs.update.NotNow, match="earlier Jobs still exist"):
        jobs.preflight.delete_other_jobs(api, "shop", "bbbbbbbb")
    jobs.preflight.delete_other_jobs(api, "shop", "bbbbbbbb")
    assert owners == staying


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [("HISTORY_AGE", "6h", "unknown"), ("HISTORY_AGE_MS", "6x", "6x"), ("PAXOS_HEARTBEAT_MS", "5000", "twice")],
)
def test_the_job_rejects_the_settings_that_a_node_would_reject(jobs, monkeypatch, name, value, message) -> None:
    monkeypatch.setenv("OSTRAKA_CONFIG", str(CHART.parent / "container" / "node.toml"))
    stateful_set = kubernetes.named("StatefulSet", "ostraka", "etcd")
    stateful_set["metadata"]["namespace"] = "shop"
    jobs.preflight.check_settings(stateful_set)

    stateful_set["spec"]["template"]["spec"]["containers"][0]["env"].append({"name": f"OSTRAKA_{name}", "value": value})
    with pytest.raises(ConfigError, match=message):
        jobs.preflight.check_settings(stateful_set)


@pytest.mark.long
def test_the_preferred_zones_are_set_and_cleared(jobs) -> None:
    with Cluster(1, zones=1) as cluster:
        client = cluster.client(timeout=60)
        for zones in ([], ["z1"], []):
            jobs.configure.prefer_leaders(client, zones)
            assert client.nodes().leader_zones == zones


def grants(client: Client) -> dict[str, set[tuple[bytes, bytes]]]:
    """Return the key ranges of each user's grants."""
    policy = client.access.policy()
    roles = {role.name: {(each.start, each.end) for each in role.grants} for role in policy.roles}
    return {user.name: set().union(*(roles[name] for name in user.roles)) for user in policy.users}


def role(client, name: str):
    return next(each for each in client.access.policy().roles if each.name == name)


def reader(name: str, *prefixes: str) -> dict[str, Any]:
    return {"name": name, "grants": [{"permissions": ["read"], "prefix": prefix} for prefix in prefixes]}


@pytest.mark.long
def test_the_users_follow_the_values_and_other_users_stay(jobs) -> None:
    with Cluster(1) as cluster:
        client = cluster.client(timeout=60)
        client.access.add_user("alice")
        jobs.policy.apply_access(client, "audit", [reader("shop", ""), reader("reports", "reports/")])
        assert grants(client)["shop"] == {(b"", b"")}
        token = client.access.create_token("shop")
        client.access.edit_user("shop", remove_certificates=["shop"])  # Its key has leaked.

        jobs.policy.apply_access(client, "audit", [reader("shop", "shop/", "é")])
        shop = {(b"shop/", b"shop0"), ("é".encode(), "ê".encode())}
        assert grants(client) == {"admin": {(b"", b"")}, "backup": {(b"", b"")}, "alice": set(), "shop": shop}
        assert cluster.client(timeout=60, token=token.token).access.whoami().user.name == "shop"
        assert [each.permission for each in role(client, "chart-backup").grants] == [BACKUP]
        certificates = {user.name: list(user.certificates) for user in client.access.policy().users}
        assert (certificates["shop"], certificates["backup"]) == ([], ["backup"])
        assert "chart-reports" not in {role.name for role in client.access.policy().roles}


@pytest.mark.parametrize(("init", "modes"), [(True, ["audit"]), (False, [])])
def test_the_cluster_is_formed_in_its_mode_unless_it_is_to_be_restored(jobs, api: FakeApi, init, modes) -> None:
    api.namespace = "shop"
    setup = jobs.configure.Setup(api, "shop", "run", {"mode": "audit", "users": []}, {}, None, 1, init)
    client = MagicMock()
    setup._form(client)
    assert [call.kwargs["access"] for call in client.init_cluster.call_args_list] == modes
