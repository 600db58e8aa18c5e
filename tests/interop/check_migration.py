"""A Kubernetes cluster of a real size moves from etcd to Ostraka, where a node is then replaced under load.

The check also prints the CPU time of each store's three nodes for the same work: a restart of the control plane, and a
fixed number of writes. `BENCH_ETCD` selects another etcd than Debian's.
"""

import base64
import hashlib
import itertools
import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from bench import clusters
from bench.machine import cpu_s
from tests.interop.kubernetes import START_SECONDS_MAX, ApiServer, RequestFailed
from tests.interop.programs import SECONDS_MAX, Programs, kill, until
from tests.interop.store import running_store

DEFINITIONS = 1000
"""Each custom resource definition has one object. With the config maps and the pods, that makes 3,000 objects."""
CONFIG_MAPS, DEPLOYMENTS, PODS_PER_DEPLOYMENT = 1500, 50, 10
SECRETS, SECRET_BYTES = 200, 500_000
WRITERS, WRITES = 8, 2000

CORE, APPS = "/api/v1/namespaces/default", "/apis/apps/v1/namespaces/default"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
LOAD = "/api/v1/namespaces/kube-public/configmaps"

TRANSIENT = r"code = (Unavailable|DeadlineExceeded)|etcdserver: (request timed out|leader changed|no leader)"
"""The texts of UNAVAILABLE and of timeouts. etcd's client removes the status code from the errors that it knows."""

type Objects = Iterable[tuple[str, dict[str, Any]]]
"""The paths and the contents of objects."""


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def custom_group(number: int) -> str:
    return f"group{number // 20}.example.com"


def custom_collection(number: int) -> str:
    return f"/apis/{custom_group(number)}/v1/namespaces/default/kind{number}s"


def definitions() -> Objects:
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"value": {"type": "integer"}}}}
    for number in range(DEFINITIONS):
        spec = {
            "group": custom_group(number),
            "scope": "Namespaced",
            "names": {"plural": f"kind{number}s", "kind": f"Kind{number}"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        body = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": spec}
        yield f"{CRDS}/kind{number}s.{custom_group(number)}", body


def config_map(value: object) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "data": {"value": str(value)}}


def deployment(name: str, replicas: int) -> tuple[str, dict[str, Any]]:
    pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "app", "image": "app"}]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": pod}
    return f"{APPS}/deployments/{name}", {"apiVersion": "apps/v1", "kind": "Deployment", "spec": spec}


def contents() -> Objects:
    for number in range(DEPLOYMENTS):
        yield deployment(f"app-{number}", PODS_PER_DEPLOYMENT)
    for number in range(CONFIG_MAPS):
        yield f"{CORE}/configmaps/map-{number}", config_map(number)
    for number in range(SECRETS):
        data = {"value": base64.b64encode(Random(number).randbytes(SECRET_BYTES)).decode()}
        yield f"{CORE}/secrets/secret-{number}", {"apiVersion": "v1", "kind": "Secret", "data": data}
    for number in range(DEFINITIONS):
        body = {"apiVersion": f"{custom_group(number)}/v1", "kind": f"Kind{number}", "value": number}
        yield f"{custom_collection(number)}/first", body


def concurrently(function: Callable[[Any], Any], arguments: Iterable[Any]) -> list[Any]:
    with ThreadPoolExecutor(WRITERS) as pool:
        return list(pool.map(function, arguments))


def apply(server: ApiServer, objects: Objects) -> None:
    concurrently(lambda each: until(lambda: server.put(*each), f"{each[0]} is written"), objects)


def fingerprints(server: ApiServer) -> dict[str, tuple[str, str]]:
    """Return the resource version and a hash of each object that the check or the controllers have created."""

    def read(path: str) -> dict[str, tuple[str, str]]:
        return {
            f"{path}/{item['metadata']['name']}": (
                item["metadata"]["resourceVersion"],
                hashlib.sha256(json.dumps(item, sort_keys=True).encode()).hexdigest(),
            )
            for item in server.items(path)
        }

    paths = [CRDS, LOAD, *map(custom_collection, range(DEFINITIONS))]
    paths += [f"{CORE}/{kind}" for kind in ("configmaps", "secrets", "pods", "events", "serviceaccounts")]
    paths += [f"{APPS}/{kind}" for kind in ("deployments", "replicasets")]
    parts = concurrently(lambda path: until(lambda: [read(path)], f"{path} is listed", START_SECONDS_MAX)[0], paths)
    return {path: fingerprint for part in parts for path, fingerprint in part.items()}


def wait_for_pods(server: ApiServer, count: int) -> None:
    def counted() -> int:
        page = server.request("GET", f"{CORE}/pods?limit=1")
        return len(page["items"]) + page["metadata"].get("remainingItemCount", 0)

    until(lambda: counted() == count, f"there are {count} pods", START_SECONDS_MAX)


def check_controllers(server: ApiServer) -> None:
    """Create and delete a deployment. Only the garbage collector, which watches every kind, deletes its pods."""
    path, body = deployment("transient", 1)
    apply(server, [(path, body)])
    wait_for_pods(server, DEPLOYMENTS * PODS_PER_DEPLOYMENT + 1)
    server.request("DELETE", path)
    wait_for_pods(server, DEPLOYMENTS * PODS_PER_DEPLOYMENT)


def start(programs: Programs, name: str, addresses: Iterable[str]) -> ApiServer:
    say(f"Starting {name}")
    return ApiServer(programs, f"--etcd-servers={','.join(f'http://{each}' for each in addresses)}", name=name)


@contextmanager
def controlled(server: ApiServer) -> Iterator[None]:
    controllers = server.start_controllers()
    yield
    assert controllers.poll() is None, "kube-controller-manager has exited"
    kill(controllers)


def populate(server: ApiServer) -> None:
    apply(server, definitions())
    say("Creating the objects")
    with controlled(server):
        apply(server, contents())
        wait_for_pods(server, DEPLOYMENTS * PODS_PER_DEPLOYMENT)


def work(server: ApiServer, name: str) -> None:
    check_controllers(server)
    apply(server, ((f"{LOAD}/{name}-{number % 200}", config_map(number)) for number in range(WRITES)))


def write_during(server: ApiServer, change: Callable[[], None]) -> None:
    """Create objects during a change. Each acknowledged write must be stored, and reach a watch exactly once."""
    is_done, numbers = threading.Event(), itertools.count()
    acknowledged, failures = {}, []

    def write() -> None:
        while not is_done.is_set():
            name = f"during-{next(numbers)}"
            try:
                written = server.put(f"{LOAD}/{name}", config_map(name))
                acknowledged[name] = written["metadata"]["resourceVersion"]
            except RequestFailed as error:
                failures.append(error)
            is_done.wait(0.1)

    def watch(resource_version: str) -> list[tuple[str, str]]:
        events = (event["object"]["metadata"] for event in server.watch(LOAD, resource_version))
        before_last = itertools.takewhile(lambda each: each["name"] != "last", events)
        return [(each["name"], each["resourceVersion"]) for each in before_last]

    with ThreadPoolExecutor(WRITERS + 1) as pool:
        watched = pool.submit(watch, server.request("GET", f"{LOAD}?limit=1")["metadata"]["resourceVersion"])
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            until(lambda: len(acknowledged) > 100, "the load has started")
            change()
            count = len(acknowledged)
            until(lambda: len(acknowledged) > count + 100, "the load continues")
        finally:
            is_done.set()
        for writer in writers:
            writer.result()
        apply(server, [(f"{LOAD}/last", config_map(""))])
        events = watched.result(SECONDS_MAX)

    say(f"{len(acknowledged)} writes were acknowledged, and {len(failures)} failed")
    stored = {each["metadata"]["name"]: each["metadata"]["resourceVersion"] for each in server.items(LOAD)}
    assert acknowledged.items() <= stored.items()
    assert sorted(events) == sorted(each for each in stored.items() if each[0].startswith("during-"))
    assert [each for each in failures if each.status != 504 and not re.search(TRANSIENT, str(each))] == []


@pytest.mark.timeout(3600)
def test_kubernetes_moves_from_etcd_and_survives_the_replacement_of_a_node(programs: Programs, tmp_path: Path) -> None:
    with running_store(tmp_path) as store:
        with clusters.running(clusters.etcd(), tmp_path / "etcd") as etcd:
            addresses = etcd.endpoints.split(",")
            populate(server := start(programs, "populating", addresses))
            kill(server.process)

            etcd_cpu_s = -sum(map(cpu_s, etcd.pids))
            server = start(programs, "on-etcd", addresses)
            with controlled(server):
                work(server, "etcd")
            before = fingerprints(server)
            etcd_cpu_s += sum(map(cpu_s, etcd.pids))
            kill(server.process)
            assert len(before) > 2 * DEFINITIONS + CONFIG_MAPS + SECRETS + DEPLOYMENTS * PODS_PER_DEPLOYMENT

            say(f"Importing {len(before)} objects from etcd {etcd.etcd_version()}")
            store.ostraka("etcd", "import", f"http://{addresses[0]}")

        ostraka_cpu_s = -sum(map(cpu_s, store.pids))
        server = start(programs, "on-ostraka", store.grpc)
        assert fingerprints(server) == before
        with controlled(server):
            work(server, "ostraka")
            ostraka_cpu_s += sum(map(cpu_s, store.pids))
            say(f"CPU time of the nodes: etcd {etcd_cpu_s:.1f} s, Ostraka {ostraka_cpu_s:.1f} s")
            write_during(server, store.replace_leader)
            check_controllers(server)

    log = server.log()
    # The API server reports the requests that it has abandoned itself as Canceled.
    assert set(re.findall(r"rpc error: code = (\w+)", log)) <= {"Unavailable", "DeadlineExceeded", "Canceled"}
    assert [line for line in log.splitlines() if "watch chan error" in line and "compacted" not in line] == []
