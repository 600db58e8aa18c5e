"""The steps of the setup Job that precede every change: it removes earlier Jobs, and validates the nodes' settings."""

import os
import re
from pathlib import Path
from typing import Any

from api import Api, ApiError
from update import CONTAINER, NotNow

from ostraka_server.base.config import Config

RUN = "ostraka/run"
"""The annotation of the StatefulSet that has the suffix of the current Jobs."""


def read_stateful_set(api: Api, name: str, run: str) -> Any:
    """Return the StatefulSet. Raises NotNow if it was rendered from other values than this Job."""
    found = api.request("GET", f"statefulsets/{name}", group="apis/apps/v1")
    if found["metadata"].get("annotations", {}).get(RUN) != run:
        raise NotNow("the StatefulSet has other values than this Job; apply all objects of the chart together")
    return found


def delete_other_jobs(api: Api, name: str, run: str) -> None:
    """Delete the Jobs of other values, so that they run again if those return. Raises NotNow until they are gone."""
    selector = f"app.kubernetes.io/name+in+({name}-setup,{name}-certs)"
    jobs = api.request("GET", f"jobs?labelSelector={selector}", group="apis/batch/v1")["items"]
    read_stateful_set(api, name, run)  # This follows the listing, so that no listed Job is newer than this one.

    others = [
        metadata
        for metadata in (job["metadata"] for job in jobs)
        if re.fullmatch(f"{name}-(setup|certs)-(?!{run})[0-9a-f]{{8}}", metadata["name"])
        and all(owner["kind"] != "CronJob" for owner in metadata.get("ownerReferences", ()))
    ]
    for metadata in others:
        if "deletionTimestamp" in metadata:
            continue

        # The Job then stays listed until its pods have stopped, so two Jobs never apply values concurrently.
        options = {"propagationPolicy": "Foreground", "preconditions": {"uid": metadata["uid"]}}
        try:
            api.request("DELETE", f"jobs/{metadata['name']}", options, group="apis/batch/v1")
        except ApiError as error:
            if error.status != 404:  # Helm deletes these Jobs too.
                raise

    if others:
        raise NotNow(f"earlier Jobs still exist: {', '.join(each['name'] for each in others)}")


def check_settings(stateful_set: Any) -> None:
    """Raise ConfigError if a new pod would reject its settings. This Job has the image of the new pods."""
    metadata = stateful_set["metadata"]
    fields = {"metadata.name": f"{metadata['name']}-0", "metadata.namespace": metadata["namespace"]}
    (container,) = (
        each for each in stateful_set["spec"]["template"]["spec"]["containers"] if each["name"] == CONTAINER
    )

    variables: dict[str, str] = {}
    for each in container["env"]:
        if "valueFrom" not in each:
            value = each.get("value", "")
            variables[each["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), value)
        elif (path := each["valueFrom"].get("fieldRef", {}).get("fieldPath")) in fields:
            variables[each["name"]] = fields[path]

    Config.from_sources(Path(os.environ["OSTRAKA_CONFIG"]), variables, {})
