"""deploy/kubernetes/update.py replaces every outdated pod, and never one while another is down."""

import json
from dataclasses import dataclass
from itertools import product

import pytest

from deploy.kubernetes.update import LIST_MEMBERS, NotNow, StatefulSet, update
from tests.deploy import kubernetes

NAMES = ("ostraka-0", "ostraka-1", "ostraka-2")
TIMEOUT_S = 20
STATES = ("ready", "not ready", "pending", "terminating", "missing", "failed unnoticed")
RESTART = {"terminating": "missing", "missing": "pending", "pending": "not ready", "not ready": "ready"}


@dataclass
class FakePod:
    revision: str = "old"
    state: str = "ready"


class FakeStatefulSet(StatefulSet):
    """Replaces kubectl with a model of the API server. It has no disruption budget, so only the script is tested."""

    def __init__(self, *pods: FakePod) -> None:
        super().__init__("ostraka")
        self.by_name = dict(zip(NAMES, pods, strict=True))
        self.members = list(NAMES)
        self.evicted: list[str] = []
        self.observed_generation = 2
        self.rejections = 0
        self.new_pods_start = True

    def advance(self, seconds: float) -> None:
        """Move each evicted pod one step through its restart. Pods that were down before stay down."""
        self.observed_generation = 2
        for pod in (self.by_name[name] for name in self.evicted):
            if pod.state == "missing":
                pod.revision = "new"
            if self.new_pods_start or pod.state != "not ready":
                pod.state = RESTART.get(pod.state, pod.state)

    def _kubectl(self, *arguments: str, stdin: str = "") -> str:
        match arguments:
            case ("get", "statefulset", *_):
                revision = "new" if self.observed_generation == 2 else "old"
                status = {"observedGeneration": self.observed_generation, "updateRevision": revision}
                return json.dumps({"metadata": {"generation": 2}, "spec": {"replicas": 3}, "status": status})
            case ("get", "pods", *_):
                existing = (name for name, pod in self.by_name.items() if pod.state != "missing")
                return json.dumps({"items": [self._manifest(name) for name in existing]})
            case ("exec", *_) if arguments[-len(LIST_MEMBERS) :] == LIST_MEMBERS:
                return json.dumps({"members": [{"node": name} for name in self.members]})
            case ("exec", name, *_):
                if self.by_name[name].state != "ready":
                    raise NotNow("no response")
            case _:
                self._evict(json.loads(stdin)["metadata"]["name"])
        return ""

    def _evict(self, name: str) -> None:
        assert all(pod.state == "ready" for other, pod in self.by_name.items() if other != name), self.by_name
        if self.rejections:
            self.rejections -= 1
            raise NotNow("the eviction would violate the disruption budget")
        self.by_name[name].state = "terminating"
        self.evicted.append(name)

    def _manifest(self, name: str) -> dict[str, object]:
        pod = self.by_name[name]
        metadata = {"name": name, "uid": name, "labels": {"controller-revision-hash": pod.revision}}
        if pod.state == "terminating":
            metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
        ready = {"type": "Ready", "status": str(pod.state != "not ready")}
        return {"metadata": metadata, "status": {} if pod.state == "pending" else {"conditions": [ready]}}


def test_the_controller_starts_all_pods_together_and_never_deletes_one() -> None:
    spec = kubernetes.named("StatefulSet", "ostraka")["spec"]
    assert (spec["podManagementPolicy"], spec["updateStrategy"]["type"]) == ("Parallel", "OnDelete")
    budget = kubernetes.named("PodDisruptionBudget", "ostraka")["spec"]
    assert (budget["maxUnavailable"], budget["selector"]) == (1, spec["selector"])


def test_each_pod_is_replaced_once_despite_a_slow_controller_and_rejected_evictions() -> None:
    cluster = FakeStatefulSet(FakePod(), FakePod(), FakePod())
    cluster.observed_generation, cluster.rejections = 1, 2
    update(cluster, TIMEOUT_S, cluster.advance)
    assert cluster.evicted == list(reversed(NAMES))
    assert list(cluster.by_name.values()) == [FakePod("new")] * 3


@pytest.mark.deep
def test_no_pod_is_evicted_while_another_is_down_in_any_initial_state() -> None:
    for initial in product(product(("old", "new"), STATES), repeat=3):
        cluster = FakeStatefulSet(*(FakePod(*each) for each in initial))  # It checks every eviction.
        try:
            update(cluster, TIMEOUT_S, cluster.advance)
        except NotNow:
            assert any(pod.state != "ready" for pod in cluster.by_name.values()), initial
        else:
            assert {pod.revision for pod in cluster.by_name.values()} == {"new"}, initial


def test_a_faulty_update_stops_after_the_first_pod() -> None:
    cluster = FakeStatefulSet(FakePod(), FakePod(), FakePod())
    cluster.new_pods_start = False
    with pytest.raises(NotNow, match="not ready: ostraka-2"):
        update(cluster, TIMEOUT_S, cluster.advance)
    assert cluster.evicted == ["ostraka-2"]


def test_an_outdated_pod_that_is_down_is_replaced_first() -> None:
    cluster = FakeStatefulSet(FakePod(state="not ready"), FakePod(), FakePod())
    update(cluster, TIMEOUT_S, cluster.advance)
    assert cluster.evicted == ["ostraka-0", "ostraka-2", "ostraka-1"]


def test_no_pod_is_evicted_after_replicas_was_lowered_without_removing_the_nodes() -> None:
    cluster = FakeStatefulSet(FakePod(), FakePod(), FakePod())
    cluster.members.append("ostraka-3")
    with pytest.raises(NotNow, match="nodes without a pod: ostraka-3"):
        update(cluster, TIMEOUT_S, cluster.advance)
    assert cluster.evicted == []
