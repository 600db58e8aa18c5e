"""Emulates what cert-manager and the kubelet create from the manifests in deploy/kubernetes."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from ostraka.cli.certificate_authority import Authority
from tests.deploy.container import Container, Mount
from tests.deploy.hosts import Host
from tests.deploy.image import Image
from tests.repo.sources import ROOT

DIRECTORY = ROOT / "deploy" / "kubernetes"
Manifest = dict[str, Any]


def manifests() -> list[Manifest]:
    """Return every manifest that `kubectl apply --kustomize` would apply."""
    return [
        each for name in kustomization()["resources"] for each in yaml.safe_load_all((DIRECTORY / name).read_text())
    ]


def kustomization() -> Manifest:
    """Return the contents of kustomization.yaml."""
    document: Manifest = yaml.safe_load((DIRECTORY / "kustomization.yaml").read_text())
    return document


def named(kind: str, name: str, *components: str) -> Manifest:
    """Return one manifest, with the patches of the given Kustomize components."""
    (found,) = (each for each in manifests() if (each["kind"], each["metadata"]["name"]) == (kind, name))
    for component in components:
        for patch in yaml.safe_load((DIRECTORY / component / "kustomization.yaml").read_text())["patches"]:
            if patch["target"] == {"kind": kind, "name": name}:
                for operation in yaml.safe_load(patch["patch"]):
                    _append(found, operation)
    return found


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

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        for manifest in manifests():
            if manifest["kind"] == "Certificate":
                self._issue(manifest["spec"])

    def __getitem__(self, name: str) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in (self._directory / name).iterdir()}

    def __contains__(self, name: str) -> bool:
        return (self._directory / name).exists()

    def create(self, name: str, key: str, content: str) -> None:
        """Add a Secret with one key, as `kubectl create secret generic` does."""
        (self._directory / name).mkdir()
        (self._directory / name / key).write_text(content)

    def _issue(self, spec: Manifest) -> None:
        secret = self._directory / spec["secretName"]
        secret.mkdir(parents=True)
        crt, key = secret / "tls.crt", secret / "tls.key"
        if spec.get("isCA"):
            Authority.load_or_create(crt, key, spec["commonName"])
            (secret / "ca.crt").write_bytes(crt.read_bytes())
            return
        issuer = self._directory / named("Issuer", spec["issuerRef"]["name"])["spec"]["ca"]["secretName"]
        names = [*spec.get("dnsNames", ()), *spec.get("ipAddresses", ())]
        name = spec.get("commonName") or names.pop(0)
        Authority.load_or_create(issuer / "tls.crt", issuer / "tls.key", "").sign(crt, key, name, names, days=1)
        (secret / "ca.crt").write_bytes((issuer / "tls.crt").read_bytes())


class Pods:
    """The pods of the StatefulSet."""

    def __init__(self, image: Image, directory: Path, *components: str) -> None:
        self.spec: Manifest = named("StatefulSet", "ostraka", *components)["spec"]
        self.main: Manifest = self.spec["template"]["spec"]["containers"][0]
        self._image = image
        self._directory = directory
        self.secrets = Secrets(directory / "secrets")
        self.zones: dict[str, str] = {}
        """The zone labels of the pods. A pod without one gets an empty variable, as in Kubernetes."""

    def names(self) -> list[str]:
        return [f"ostraka-{number}" for number in range(self.spec["replicas"])]

    def service_domain(self) -> str:
        """The name of the headless Service, which resolves to every pod, whether it is ready or not."""
        service = named("Service", self.spec["serviceName"])
        assert service["spec"]["clusterIP"] == "None"
        assert service["spec"]["publishNotReadyAddresses"]
        return f"{service['metadata']['name']}.{kustomization()['namespace']}.svc"

    def domain(self, pod: str) -> str:
        """The name that the headless Service gives a pod."""
        return f"{pod}.{self.service_domain()}"

    def delete_volumes(self, pod: str) -> None:
        shutil.rmtree(self._directory / pod)

    def container(self, pod: str, host: Host) -> Container:
        """Return the container of a pod. Its volumes are created if they do not exist yet."""
        return self._container(self.spec["template"]["spec"], pod, host)

    def backup_container(self, template: Manifest, host: Host) -> Container:
        """Return the container of a pod in backup.yaml. All such pods share one volume for the backups."""
        return self._container(template["spec"], "backup", host)

    def _container(self, spec: Manifest, pod: str, host: Host) -> Container:
        security, (main,) = spec["securityContext"], spec["containers"]
        assert main["securityContext"]["readOnlyRootFilesystem"]
        mounts = [self._mount(spec, each, pod) for each in main["volumeMounts"]]
        user = f"{security['runAsUser']}:{security['runAsGroup']}"
        variables = {**self._image.environment, **self._variables(main, pod)}
        return Container(self._image.layer, variables, user, mounts, host)

    def command(self) -> list[str]:
        return [*self._image.entrypoint, *self.main["args"]]

    def _variables(self, container: Manifest, pod: str) -> Mapping[str, str]:
        fields = {"metadata.name": pod, "metadata.namespace": kustomization()["namespace"]}
        fields["metadata.labels['topology.kubernetes.io/zone']"] = self.zones.get(pod, "")
        found: dict[str, str] = {}
        for each in container["env"]:
            text = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], text)
        return found

    def _mount(self, spec: Manifest, mount: Manifest, pod: str) -> Mount:
        volumes = {each["metadata"]["name"]: each for each in self.spec["volumeClaimTemplates"]}
        volume = (volumes | {each["name"]: each for each in spec["volumes"]})[mount["name"]]
        directory, group = self._directory / pod / mount["name"], spec["securityContext"]["fsGroup"]
        if "emptyDir" in volume:
            return Mount(mount["mountPath"])
        if "persistentVolumeClaim" in volume:
            assert named("PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"])
        if "projected" in volume:
            self._project(volume["projected"], directory, group)
        elif not directory.exists():
            # As on a new file system, only root can read it.
            (directory / "lost+found").mkdir(mode=0o700, parents=True)
            os.chown(directory, 0, group)
            directory.chmod(0o2775)
        return Mount(mount["mountPath"], directory, writable=not mount.get("readOnly"))

    def _project(self, volume: Manifest, directory: Path, group: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in self._projected(volume):
            (directory / name).write_bytes(content)
            os.chown(directory / name, 0, group)
            (directory / name).chmod(volume["defaultMode"])

    def _projected(self, volume: Manifest) -> Iterator[tuple[str, bytes]]:
        for source in volume["sources"]:
            if source["secret"].get("optional") and source["secret"]["name"] not in self.secrets:
                continue
            secret = self.secrets[source["secret"]["name"]]
            items = source["secret"].get("items", [{"key": key, "path": key} for key in secret])
            yield from ((item["path"], secret[item["key"]]) for item in items)
