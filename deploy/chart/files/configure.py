"""The setup Job: forms the cluster once, replaces outdated pods, and applies `access`, `etcd` and `preferLeaders`.

Every step is idempotent, so the Job can be interrupted and repeated.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPException
from typing import Any

from api import Api, ApiError, https
from policy import apply_access
from preflight import check_settings, delete_other_jobs, read_stateful_set
from update import POLL_S, NotNow, Pod, StatefulSet, update

from ostraka import Client
from ostraka.errors import OstrakaError, Permanent
from ostraka_server.base.config import ConfigError

REQUEST_TIMEOUT_S = 15
INVALID_SETTING = 2
"""The exit code after which Kubernetes does not repeat the Job."""
FORMED = "formed"
"""The key in the Job's ConfigMap that records the forming of the cluster."""


@contextmanager
def retryable() -> Iterator[None]:
    """Turn the errors that may pass into NotNow."""
    try:
        yield
    except Permanent:
        raise
    except (ApiError, OstrakaError, OSError, HTTPException) as error:
        raise NotNow(str(error)) from error


def connect(endpoints: str) -> Client:
    """Return a client with the certificate of the user admin."""
    files = {name: os.environ[f"OSTRAKA_{name.upper()}"] for name in ("ca", "cert", "key")}
    return Client(endpoints, timeout=REQUEST_TIMEOUT_S, **files)


class StatefulSetInCluster(StatefulSet):
    """The StatefulSet as a pod reaches it: through the API server and the ports of the nodes, without kubectl."""

    def __init__(self, api: Api, name: str, run: str) -> None:
        super().__init__(api.namespace, name)
        self._api = api
        self._run = run

    @retryable()
    def _read_stateful_set(self) -> Any:
        return read_stateful_set(self._api, self._name, self._run)

    @retryable()
    def _list_pods(self, selector: str) -> Any:
        return self._api.request("GET", f"pods?labelSelector={selector}")

    @retryable()
    def _check_readiness(self, pod: Pod) -> None:
        connection = https(self._host(pod), 9401, os.environ["OSTRAKA_CA"])
        try:
            connection.request("GET", "/readyz")
            if (response := connection.getresponse()).status != 200:
                raise NotNow(response.read().decode().strip())
        finally:
            connection.close()

    @retryable()
    def _list_members(self, witness: Pod) -> set[str]:
        with connect(f"{self._host(witness)}:7401") as client:
            return {member.node for member in client.members().members}

    @retryable()
    def _post_eviction(self, pod: Pod, eviction: dict[str, Any]) -> None:
        self._api.request("POST", f"pods/{pod.name}/eviction", eviction)

    def _host(self, pod: Pod) -> str:
        return f"{pod.name}.{self._name}.{self._namespace}.svc"


def form_once(api: Api, name: str, init: Callable[[], object]) -> None:
    """Call `init`, unless the release has had a cluster. After a loss of all volumes, a new one would be empty."""
    path = f"configmaps/{name}-setup"
    state = api.request("GET", path)
    if FORMED not in state.get("data", {}):
        init()
        api.request("PUT", path, {**state, "data": {FORMED: "true"}})


def prefer_leaders(client: Client, zones: list[str]) -> None:
    """Set the preferred zones. Leaders return to pods that have just restarted only later, so this does not wait."""
    if zones or client.nodes().leader_zones:  # An empty list must not fail before an upgrade is finished.
        for warning in client.prefer_leaders(zones, wait=False).warnings:
            print(f"Warning: {warning}", flush=True)


class Setup:
    """One run of the Job. Its methods raise NotNow if a step times out, and Permanent if the cluster rejects it."""

    def __init__(
        self,
        api: Api,
        name: str,
        run: str,
        access: Any,
        etcd: Any,
        leader_zones: list[str] | None,
        timeout_s: float,
        init: bool,
    ) -> None:
        self._api = api
        self._name = name
        self._run = run
        self._access = access
        self._etcd = etcd
        self._leader_zones = leader_zones
        self._timeout_s = timeout_s
        self._init = init
        self._stateful_set = StatefulSetInCluster(api, name, run)

    def run(self) -> None:
        """Apply the values. Raises ConfigError for an invalid setting."""
        # This comes first, so that reverting a change that has failed also runs a new Job.
        release = (self._api, self._name, self._run)
        self._step("Deleting the Jobs of other values", lambda _: delete_other_jobs(*release))
        self._step("Checking the value settings", lambda _: check_settings(read_stateful_set(*release)))

        self._step(
            "Forming the cluster if it is new",
            lambda client: form_once(self._api, self._name, lambda: self._form(client)),
        )

        # The pods come before the other values, because the new template may be what repairs the cluster.
        print("Updating the pods", flush=True)
        update(self._stateful_set, self._timeout_s)

        self._step("Applying the value access", lambda client: apply_access(client, **self._access))
        if self._etcd["enabled"]:
            self._step("Enabling etcd's API", lambda client: client.enable_etcd(self._etcd["prefix"]))
        self._step("Checking that every node has a pod", lambda _: self._confirm_members())

        # This comes last, because the first node of a zone may be one of the new pods.
        if (zones := self._leader_zones) is not None:
            self._step("Applying the value preferLeaders", lambda client: prefer_leaders(client, zones))

    def _form(self, client: Client) -> None:
        if not self._init:  # The forming is still recorded, so that no later Job comes before the restore either.
            print("Waiting for `ostraka restore`, because setup.init is false", flush=True)
            return
        client.init_cluster(access=self._access["mode"])
        apply_access(client, **self._access)  # A pod that stays pending must not leave the applications without users.

    def _confirm_members(self) -> None:
        pods = self._stateful_set.pods()
        self._stateful_set.confirm_members(pods[0], pods)

    def _step(self, title: str, action: Callable[[Client], object]) -> None:
        """Repeat `action` until it succeeds. Each attempt has a new client, which resolves the pods' names again."""
        print(title, flush=True)
        deadline = time.perf_counter() + self._timeout_s
        reported = ""
        while True:
            try:
                with retryable(), connect(os.environ["OSTRAKA_ENDPOINTS"]) as client:
                    action(client)
                return
            except NotNow as reason:
                if time.perf_counter() >= deadline:
                    raise
                if str(reason) != reported:
                    reported = str(reason)
                    print(f"Waiting ({reported})", flush=True)
                time.sleep(POLL_S)


def main() -> None:
    """Run the setup that the JSON argument describes, and exit with an error if it does not finish."""
    try:
        Setup(Api(), **json.loads(sys.argv[1])).run()
    except ConfigError as error:
        print(
            f"The value settings is invalid, so no pod was replaced: {error}. Correct or revert it now, because a pod "
            "that is recreated with it cannot start.",
            file=sys.stderr,
        )
        sys.exit(INVALID_SETTING)
    except (NotNow, Permanent) as reason:
        sys.exit(
            f"The setup is incomplete ({reason}). The logs of the nodes may give the cause. Fix it, and run "
            "`helm upgrade` again. If all volumes were lost, restore a backup as deploy/README.md describes."
        )
    print("The cluster is up to date and ready.")


if __name__ == "__main__":
    main()
