"""Emulates what cert-manager and the kubelet create from the manifests in deploy/kubernetes, or from the chart's."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from ostraka_cli.access.certificate_authority import Authority
from tests.deploy.container import Container
from tests.deploy.hosts import Host
from tests.deploy.image import Image
from tests.deploy.worker import Manifest, NotFound, Worker
from tests.repo.sources import ROOT

DIRECTORY = ROOT / "deploy" / "kubernetes"
BACKUP_VOLUME = "backup-volume.yaml"
PREVIOUS_MANIFESTS = Path(__file__).with_name("previous") / "manifests.yaml"
IMMUTABLE = {
    "StatefulSet": ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"),
    "Deployment": ("selector",),
    "Service": ("clusterIP",),
    "PersistentVolumeClaim": ("accessModes", "storageClassName", "resources"),
}


def manifests(*components: str) -> list[Manifest]:
    """Return every manifest that the README applies, with the given Kustomize components."""
    objects = objects_in(BACKUP_VOLUME, *kustomization()["resources"])
    for component in components:
        for patch in yaml.safe_load((DIRECTORY / component / "kustomization.yaml").read_text())["patches"]:
            for operation in yaml.safe_load(patch["patch"]):
                _append(find(objects, **patch["target"]), operation)
    return objects


def objects_in(*files: str) -> list[Manifest]:
    """Return the manifests in some files of the directory."""
    return [each for name in files for each in yaml.safe_load_all((DIRECTORY / name).read_text())]


def kustomization() -> Manifest:
    """Return the contents of kustomization.yaml."""
    document: Manifest = yaml.safe_load((DIRECTORY / "kustomization.yaml").read_text())
    return document


def find(objects: Sequence[Manifest], kind: str, name: str) -> Manifest:
    (found,) = (each for each in objects if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return found


def immutable_fields(objects: Sequence[Manifest]) -> dict[tuple[str, str, str], Any]:
    """Return the fields that Kubernetes does not let an update change, except those of Jobs."""
    return {
        (each["kind"], each["metadata"]["name"], field): _as_stored(field, each["spec"].get(field))
        for each in objects
        for field in IMMUTABLE.get(each["kind"], ())
    }


def _as_stored(field: str, value: Any) -> Any:
    """Add what the API server adds to a field before it compares the old and the new value."""
    if field == "volumeClaimTemplates":
        return [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", **each} for each in value]
    return value


def named(kind: str, name: str, *components: str) -> Manifest:
    """Return one manifest, with the patches of the given Kustomize components."""
    return find(manifests(*components), kind, name)


def _append(manifest: Manifest, operation: Manifest) -> None:
    """Apply a JSON patch operation that appends to a list. `make interop` runs the real Kustomize."""
    _, *path, last = operation["path"].split("/")
    assert (operation["op"], last) == ("add", "-")
    target: Any = manifest
    for step in path:
        target = target[int(step) if step.isdigit() else step]
    target.append(operation["value"])


class Secrets:
    """The Secrets that cert-manager would create for the Certificates, each stored as a directory."""

    def __init__(self, directory: Path, objects: Sequence[Manifest]) -> None:
        self._directory = directory
        self._objects = objects
        for manifest in objects:
            if manifest["kind"] == "Certificate":
                self._issue(manifest["spec"])

    def __getitem__(self, name: str) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in (self._directory / name).iterdir()}

    def __contains__(self, name: str) -> bool:
        return (self._directory / name).exists()

    def create(self, name: str, key: str, content: str) -> None:
        """Add a key to a new or an existing Secret."""
        (self._directory / name).mkdir(exist_ok=True)
        (self._directory / name / key).write_text(content)

    def _issue(self, spec: Manifest) -> None:
        secret = self._directory / spec["secretName"]
        secret.mkdir(parents=True)
        crt, key = secret / "tls.crt", secret / "tls.key"
        if spec.get("isCA"):
            Authority.load_or_create(crt, key, spec["commonName"])
            (secret / "ca.crt").write_bytes(crt.read_bytes())
            return
        issuer = self._directory / find(self._objects, "Issuer", spec["issuerRef"]["name"])["spec"]["ca"]["secretName"]
        names = [*spec.get("dnsNames", ()), *spec.get("ipAddresses", ())]
        name = spec.get("commonName") or names.pop(0)
        Authority.load_or_create(issuer / "tls.crt", issuer / "tls.key", "").sign(crt, key, name, names, days=1)
        (secret / "ca.crt").write_bytes((issuer / "tls.crt").read_bytes())


class Pods:
    """The pods of the StatefulSet in the plain manifests with these components, or else in the `rendered` chart."""

    def __init__(self, image: Image, directory: Path, *components: str, rendered: Sequence[Manifest] = ()) -> None:
        self._objects = rendered or manifests(*components)
        (stateful_set,) = (each for each in self._objects if each["kind"] == "StatefulSet")
        self.name: str = stateful_set["metadata"]["name"]
        self.spec: Manifest = stateful_set["spec"]
        self.main: Manifest = self.spec["template"]["spec"]["containers"][0]
        self.secrets = Secrets(directory / "secrets", self._objects)
        self.zones: dict[str, str] = {}
        """The zone labels of the pods. A pod without one gets an empty variable, as in Kubernetes."""
        self._namespace = stateful_set["metadata"].get("namespace") or kustomization()["namespace"]
        self._worker = Worker(image, directory, self._read)

    def names(self) -> list[str]:
        return [f"{self.name}-{number}" for number in range(self.spec["replicas"])]

    def service_domain(self) -> str:
        """The name of the headless Service, which resolves to every pod, whether it is ready or not."""
        service = find(self._objects, "Service", self.spec["serviceName"])
        assert service["spec"]["clusterIP"] == "None"
        assert service["spec"]["publishNotReadyAddresses"]
        return f"{service['metadata']['name']}.{self._namespace}.svc"

    def domain(self, pod: str) -> str:
        """The name that the headless Service gives a pod."""
        return f"{pod}.{self.service_domain()}"

    def delete_volumes(self, pod: str) -> None:
        for volume in self._claims(pod):
            shutil.rmtree(self._worker.claim(volume["persistentVolumeClaim"]["claimName"]))

    def container(self, pod: str, host: Host) -> Container:
        """Return the container of a pod. Its volumes are created if they do not exist yet."""
        spec = self.spec["template"]["spec"]
        return self._container({**spec, "volumes": spec["volumes"] + self._claims(pod)}, pod, host)

    def backup_container(self, template: Manifest, host: Host) -> Container:
        """Return the container of a pod in backup.yaml. All such pods share one volume for the backups."""
        for volume in template["spec"]["volumes"]:
            if claim := volume.get("persistentVolumeClaim"):
                assert find(self._objects, "PersistentVolumeClaim", claim["claimName"])
        component = template["metadata"]["labels"]["app.kubernetes.io/component"]
        return self._container(template["spec"], f"backup-{component}", host)

    def command(self) -> list[str]:
        return self._worker.command(self.main)

    def _claims(self, pod: str) -> list[Manifest]:
        names = (each["metadata"]["name"] for each in self.spec["volumeClaimTemplates"])
        return [{"name": name, "persistentVolumeClaim": {"claimName": f"{name}-{pod}"}} for name in names]

    def _container(self, spec: Manifest, pod: str, host: Host) -> Container:
        labels = {"topology.kubernetes.io/zone": self.zones.get(pod, "")}
        metadata = {"name": pod, "namespace": self._namespace, "labels": labels}
        return self._worker.container({"metadata": metadata, "spec": spec}, host)

    def _read(self, kind: str, name: str) -> dict[str, bytes]:
        if kind != "secret" or name not in self.secrets:
            raise NotFound(f"{kind} {name}")
        return self.secrets[name]
