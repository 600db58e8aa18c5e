"""Turns the manifest of a pod into a container with its variables and volumes, as a kubelet does."""

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.deploy.container import Container, Mount
from tests.deploy.hosts import Host
from tests.deploy.image import Image

type Manifest = dict[str, Any]


class NotFound(Exception):
    """A Secret or a ConfigMap does not exist."""


class Worker:
    """A worker node, whose volumes are in `directory`. `read` returns the data of a "secret" or a "configMap"."""

    def __init__(self, image: Image, directory: Path, read: Callable[[str, str], dict[str, bytes]]) -> None:
        self._image = image
        self._directory = directory
        self._read = read

    def claim(self, name: str) -> Path:
        """Return the directory of a persistent volume."""
        return self._directory / "claims" / name

    def command(self, container: Manifest) -> list[str]:
        return [*container.get("command", self._image.entrypoint), *container.get("args", ())]

    def container(self, pod: Manifest, host: Host) -> Container:
        """Return the only container of a pod, and create or update its volumes. Raises NotFound."""
        security = pod["spec"]["securityContext"]
        (main,) = pod["spec"]["containers"]
        assert main["securityContext"]["readOnlyRootFilesystem"]

        mounts = [self._mount(pod, each) for each in main["volumeMounts"]]
        variables = {**self._image.environment, **self._variables(main, pod["metadata"])}
        return Container(
            self._image.layer, variables, f"{security['runAsUser']}:{security['runAsGroup']}", mounts, host
        )

    def _variables(self, container: Manifest, metadata: Manifest) -> dict[str, str]:
        fields = {
            "metadata.name": metadata["name"],
            "metadata.namespace": metadata["namespace"],
            "metadata.labels['topology.kubernetes.io/zone']": metadata["labels"].get("topology.kubernetes.io/zone", ""),
        }
        found: dict[str, str] = {}
        for each in container.get("env", ()):
            if "value" in each:
                found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], each["value"])
            elif key := each["valueFrom"].get("secretKeyRef"):
                found[each["name"]] = self._read("secret", key["name"])[key["key"]].decode()
            else:
                found[each["name"]] = fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        return found

    def _mount(self, pod: Manifest, mount: Manifest) -> Mount:
        (volume,) = (each for each in pod["spec"]["volumes"] if each["name"] == mount["name"])
        group = pod["spec"]["securityContext"]["fsGroup"]
        if "emptyDir" in volume:
            return Mount(mount["mountPath"])

        if "persistentVolumeClaim" in volume:
            directory = self.claim(volume["persistentVolumeClaim"]["claimName"])
            if not directory.exists():
                # As on a new file system, only root can read it.
                (directory / "lost+found").mkdir(mode=0o700, parents=True)
                os.chown(directory, 0, group)
                directory.chmod(0o2775)
        else:
            directory = self._directory / pod["metadata"]["name"] / mount["name"]
            projected = volume.get("projected") or {"sources": [{"configMap": volume["configMap"]}]}
            directory.mkdir(parents=True, exist_ok=True)
            for name, content in self._projected(projected):
                (directory / name).write_bytes(content)
                os.chown(directory / name, 0, group)
                (directory / name).chmod(projected.get("defaultMode", 0o644))
        return Mount(mount["mountPath"], directory, writable=not mount.get("readOnly"))

    def _projected(self, volume: Manifest) -> Iterator[tuple[str, bytes]]:
        for source in volume["sources"]:
            ((kind, reference),) = source.items()
            try:
                data = self._read(kind, reference["name"])
            except NotFound:
                if reference.get("optional"):
                    continue
                raise
            items = reference.get("items", [{"key": key, "path": key} for key in data])
            yield from ((item["path"], data[item["key"]]) for item in items)
