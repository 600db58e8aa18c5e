"""kube-apiserver stores objects, lists them in pages, watches and compacts while the leader is killed."""

import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deploy.kubernetes import PREVIOUS_MANIFESTS
from tests.interop import kubernetes
from tests.interop.programs import CommandFailed, Programs, until
from tests.interop.store import SecuredStore, Store

MANIFESTS = Path(__file__).parents[2] / "deploy" / "kubernetes"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
PAGE = 7
BEFORE, DURING = ([f"{phase}-{number:02}" for number in range(30)] for phase in ("before", "during"))


class ApiServer(kubernetes.ApiServer):
    """An API server with the operations on config maps that these checks need."""

    def get(self, query: str) -> dict[str, Any]:
        """Return one page of the list of config maps."""
        return json.loads(self.kubectl("get", f"--raw={CONFIG_MAPS}?{query}"))

    def apply_arguments(self, names: Iterable[str], value: str = "1") -> tuple[str, ...]:
        """Return the arguments of an idempotent kubectl command that creates or updates config maps."""
        items = [
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value}}
            for name in names
        ]
        manifest = self._programs.write(
            "manifest.json", json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        )
        return "apply", "--server-side", "--validate=false", f"--filename={manifest}"

    def apply(self, names: Iterable[str], value: str = "1") -> None:
        arguments = self.apply_arguments(names, value)
        until(lambda: self.kubectl(*arguments), "the config maps are written")

    def names(self) -> list[str]:
        """List the config maps in pages."""
        arguments = ("get", "configmaps", f"--chunk-size={PAGE}", "--output=jsonpath={.items[*].metadata.name}")
        return until(lambda: self.kubectl(*arguments), "the config maps are listed").split()

    def is_expired(self, continue_token: str) -> bool:
        try:
            self.get(f"limit={PAGE}&continue={continue_token}")
        except CommandFailed as error:
            return "(Expired)" in str(error)
        return False


def events(programs: Programs) -> list[tuple[str, str]]:
    """Return the type and the object's name of each event that the watch has printed completely."""
    printed = map(json.loads, programs.log("watch").split("\n")[:-1])
    return [(event["type"], event["object"]["metadata"].get("name")) for event in printed]


# With its cache, kube-apiserver depends on watch progress requests. Without it, every page and watch reaches the store.
@pytest.mark.parametrize("watch_cache", [True, False], ids=["watch-cache", "no-watch-cache"])
def test_kubernetes_survives_the_loss_of_the_leader(store: Store, programs: Programs, watch_cache: bool) -> None:
    server = ApiServer(
        programs,
        f"--etcd-servers={','.join(f'http://{address}' for address in store.grpc)}",
        f"--etcd-prefix=/registry-{watch_cache}",
        "--etcd-compaction-interval=15s",
        f"--watch-cache={watch_cache}",
    )
    server.apply(BEFORE)
    page = server.get(f"limit={PAGE}")
    assert (len(page["items"]), page["metadata"]["remainingItemCount"]) == (PAGE, len(BEFORE) - PAGE)
    watch = f"--raw={CONFIG_MAPS}?watch=true&resourceVersion={page['metadata']['resourceVersion']}"
    programs.start("watch", *server.command, "get", watch)

    writer = programs.start("writer", *server.command, *server.apply_arguments(DURING))
    until(lambda: events(programs), "the watch reports the first new object")
    with store.leader_killed():
        writer.wait()
        server.apply(DURING)  # A write that was in flight during the kill may have failed.
        assert server.names() == BEFORE + DURING
        page = server.get(f"limit={PAGE}")
        server.apply([BEFORE[0]], "2")
        server.kubectl("delete", "configmap", BEFORE[1], "--wait=false")
        until(lambda: ("DELETED", BEFORE[1]) in events(programs), "the watch reports the deletion")
        revision = int(page["metadata"]["resourceVersion"])
        until(
            lambda: "compacted" in store.call("kv/range", key="a", revision=revision).get("message", ""),
            "kube-apiserver has compacted the history",
        )
        until(lambda: server.is_expired(page["metadata"]["continue"]), "the list can no longer be continued")

    *added, modified, deleted = events(programs)
    assert sorted(added) == [("ADDED", name) for name in DURING]
    assert (modified, deleted) == (("MODIFIED", BEFORE[0]), ("DELETED", BEFORE[1]))
    assert server.names() == [BEFORE[0], *BEFORE[2:], *DURING]


def test_kubernetes_works_as_a_restricted_user_with_a_certificate(secured: SecuredStore, programs: Programs) -> None:
    ca, certificate, key = secured.copy_certificates("kubernetes", programs)
    secured.access.grant("kubernetes", "read,write", prefix="etcd//registry/")
    secured.access.add_user("kubernetes", roles="kubernetes", certificates="kubernetes")
    server = ApiServer(
        programs,
        f"--etcd-servers=https://{secured.grpc}",
        f"--etcd-cafile={ca}",
        f"--etcd-certfile={certificate}",
        f"--etcd-keyfile={key}",
        "--etcd-compaction-interval=0",
    )
    server.apply(BEFORE)
    assert server.names() == BEFORE
    assert "permission denied" not in programs.log("kube-apiserver")


def test_kubernetes_accepts_the_manifests_and_creates_a_backup_job(store: Store, programs: Programs) -> None:
    """There is no kubelet, so no pod starts. `tests/deploy/test_kubernetes.py` runs the commands of the pods."""
    server = ApiServer(programs, f"--etcd-servers=http://{store.grpc[0]}", "--etcd-prefix=/registry-manifests")
    server.kubectl("create", "namespace", "ostraka")
    server.kubectl("label", "namespace", "ostraka", "pod-security.kubernetes.io/warn=restricted")
    strictly = ("--namespace=ostraka", "--warnings-as-errors")
    shutil.copytree(MANIFESTS, programs.directory / "manifests")
    default = (MANIFESTS / "kustomization.yaml").read_text()
    versions = [PREVIOUS_MANIFESTS.read_text(), (MANIFESTS / "backup-volume.yaml").read_text()]
    for kustomization in (default, default.replace("#components:", "components:")):
        programs.write("manifests/kustomization.yaml", kustomization)
        versions.append(programs.output("kubectl", "kustomize", "manifests"))
    for built in versions:  # Each is applied over the previous one.
        known = [each for each in yaml.safe_load_all(built) if not each["apiVersion"].startswith("cert-manager.io/")]
        manifest = programs.write("built.yaml", yaml.safe_dump_all(known))
        server.kubectl(*strictly, "apply", "--validate=strict", f"--filename={manifest}")
    pod = json.loads(server.kubectl(*strictly, "get", "statefulset", "ostraka", "--output=json"))["spec"]["template"]
    variables = [each["name"] for each in pod["spec"]["containers"][0]["env"]]
    assert variables.index("OSTRAKA_NODE") < variables.index("OSTRAKA_ADVERTISE_ETCD")  # Else it is not expanded.
    server.kubectl(*strictly, "create", "job", "ostraka-backup-first", "--from=cronjob/ostraka-backup")
    job = json.loads(server.kubectl(*strictly, "get", "job", "ostraka-backup-first", "--output=json"))
    assert job["spec"]["template"]["spec"]["containers"][0]["command"][0] == "/opt/ostraka/backup.sh"
