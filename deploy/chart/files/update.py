# Generated from deploy/kubernetes/update.py by scripts/manifests.py.
"""Replace the outdated pods of Ostraka's StatefulSet one at a time, without losing the quorum.

Run this after each change to the pod template, unless the setup Job of the Helm chart does so. A pod is replaced only
while all other pods are ready. The script uses the current context of kubectl. It keeps no state, so you can interrupt
it and run it again.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

CONTAINER = "ostraka"
POLL_S = 2
KUBECTL_TIMEOUT_S = 30
READY_CHECK = ("python", "/opt/ostraka/healthcheck.py", "/readyz")
LIST_MEMBERS = ("ostraka", "members", "--json")


class NotNow(Exception):
    """No pod can be replaced at the moment. The message gives the reason."""


@dataclass(frozen=True)
class Pod:
    """The state of a pod according to the API server."""

    name: str
    uid: str
    is_ready: bool
    is_outdated: bool


class StatefulSet:
    """The StatefulSet and its pods, accessed through kubectl. Every method raises NotNow if kubectl fails."""

    def __init__(self, namespace: str, name: str = "ostraka") -> None:
        self._namespace = namespace
        self._name = name

    def pods(self) -> list[Pod]:
        """Return a pod for each replica. A missing or terminating pod is neither ready nor outdated."""
        found = self._read_stateful_set()
        if found["status"].get("observedGeneration") != found["metadata"]["generation"]:
            raise NotNow("the controller has not processed the latest change yet")
        listed = self._list_pods(f"app.kubernetes.io/name={self._name}")
        by_name = {each["metadata"]["name"]: each for each in listed["items"]}
        names = (f"{self._name}-{number}" for number in range(found["spec"]["replicas"]))
        return [_parse_pod(name, by_name.get(name), found["status"]["updateRevision"]) for name in names]

    def confirm_ready(self, pod: Pod) -> None:
        """Query the node itself. Kubernetes can take most of a minute to notice that a pod or its host has failed."""
        try:
            self._check_readiness(pod)
        except NotNow as error:
            raise NotNow(f"the readiness check in {pod.name} failed: {error}") from error

    def confirm_members(self, witness: Pod, pods: list[Pod]) -> None:
        """Check that every node of the cluster is one of the pods. If `replicas` is too low, a voter may be down."""
        if absent := sorted(self._list_members(witness) - {pod.name for pod in pods}):
            raise NotNow(
                f"the cluster has nodes without a pod: {', '.join(absent)}; raise `replicas` again, or remove them "
                "with `ostraka node remove`"
            )

    def evict(self, pod: Pod) -> None:
        """Evict the pod. Unlike a deletion, this respects the disruption budget, for example during a node drain."""
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": self._namespace},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
        self._post_eviction(pod, eviction)

    # The chart's setup Job has no kubectl, and overrides the next five methods.

    def _read_stateful_set(self) -> Any:
        return json.loads(self._kubectl("get", "statefulset", self._name, "--output=json"))

    def _list_pods(self, selector: str) -> Any:
        return json.loads(self._kubectl("get", "pods", f"--selector={selector}", "--output=json"))

    def _check_readiness(self, pod: Pod) -> None:
        self._kubectl("exec", pod.name, f"--container={CONTAINER}", "--", *READY_CHECK)

    def _list_members(self, witness: Pod) -> set[str]:
        response = json.loads(self._kubectl("exec", witness.name, f"--container={CONTAINER}", "--", *LIST_MEMBERS))
        return {member["node"] for member in response["members"]}

    def _post_eviction(self, pod: Pod, eviction: dict[str, Any]) -> None:
        path = f"/api/v1/namespaces/{self._namespace}/pods/{pod.name}/eviction"
        self._kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))

    def _kubectl(self, *arguments: str, stdin: str = "") -> str:
        command = ["kubectl", f"--namespace={self._namespace}", *arguments]
        try:
            result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=KUBECTL_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise NotNow(f"kubectl {arguments[0]} timed out") from error
        if result.returncode != 0:
            raise NotNow(result.stderr.strip())
        return result.stdout


def _parse_pod(name: str, pod: dict[str, Any] | None, revision: str) -> Pod:
    if pod is None or "deletionTimestamp" in pod["metadata"]:
        return Pod(name, uid="", is_ready=False, is_outdated=False)
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    is_outdated = pod["metadata"]["labels"]["controller-revision-hash"] != revision
    return Pod(name, pod["metadata"]["uid"], is_ready=conditions.get("Ready") == "True", is_outdated=is_outdated)


def replace_next(stateful_set: StatefulSet) -> Pod | None:
    """Evict one outdated pod and return it. Return None if all pods are up to date and ready, or raise NotNow."""
    pods = stateful_set.pods()
    for pod in reversed(pods):
        others = [other for other in pods if other is not pod]
        # The pod itself need not be ready, so that a faulty update can be rolled back.
        if pod.is_outdated and all(other.is_ready for other in others):
            for other in others:
                stateful_set.confirm_ready(other)
            if others:
                stateful_set.confirm_members(others[0], pods)
            stateful_set.evict(pod)
            return pod
    if not_ready := [pod.name for pod in pods if not pod.is_ready]:
        raise NotNow(f"not ready: {', '.join(not_ready)}")
    return None


def update(stateful_set: StatefulSet, timeout_s: float, sleep: Callable[[float], None] = time.sleep) -> None:
    """Replace all outdated pods. Raises NotNow after waiting `timeout_s` seconds without progress."""
    waited_s, reported = 0, ""
    while True:
        try:
            pod = replace_next(stateful_set)
        except NotNow as reason:
            if waited_s >= timeout_s:
                raise
            if str(reason) != reported:
                reported = str(reason)
                print(f"Waiting ({reported})", flush=True)
            sleep(POLL_S)
            waited_s += POLL_S
            continue
        if pod is None:
            return
        print(f"Replacing {pod.name}", flush=True)
        waited_s, reported = 0, ""


def main() -> None:
    """Run the update, and exit with 1 if it does not finish."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--namespace", default="ostraka", help="the StatefulSet's namespace (default: %(default)s)")
    parser.add_argument("--name", default="ostraka", help="the StatefulSet's name (default: %(default)s)")
    parser.add_argument("--timeout", type=float, default=600, help="seconds to wait per pod (default: %(default)s)")
    options = parser.parse_args()
    try:
        update(StatefulSet(options.namespace, options.name), options.timeout)
    except FileNotFoundError:
        sys.exit("kubectl was not found. Install it, or add it to the PATH.")
    except NotNow as reason:
        sys.exit(f"The update is incomplete ({reason}). Fix the cause, and run this script again.")
    print("All pods are up to date and ready.")


if __name__ == "__main__":
    main()
