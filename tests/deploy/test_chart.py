"""The Helm chart renders valid objects, rejects harmful values, and is the source of the plain manifests.

tests/interop/check_helm.py installs it.
"""

import json
import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from ostraka_server.base.config import Config
from scripts import manifests
from tests.deploy import kubernetes
from tests.deploy.chart import CHART, PREVIOUS_CHART, Rejected, documented_values, render
from tests.deploy.kubernetes import Manifest, find
from tests.e2e.harness import tool
from tests.e2e.tools.prometheus import OFFERED
from tests.repo.sources import ROOT

EVERYTHING = {
    **documented_values("Serve etcd's API"),
    **documented_values("Add applications"),
    **documented_values("Upload without access keys"),
    **documented_values("Scrape the pods"),
    "image": {"repository": "registry.example.com:5000/ostraka", "pullPolicy": "Always", "pullSecrets": ["registry"]},
    "storage": {"className": "fast"},
    "spread": {"hosts": "preferred", "zones": "required"},
    "podLabels": {"team": "shop"},
    "podAnnotations": {"restart": "1"},
    "priorityClassName": "high",
    "nodeSelector": {"pool": "storage"},
    "tolerations": [{"key": "storage", "operator": "Exists"}],
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
}
"""Values that turn on every optional part."""
RELEASES = ("ostraka", "shop", "ostraka-backup", "ostraka-client", "1.2", "x" * 32, "x" * 52 + "a", "x" * 52 + "b")


def pod_templates(objects: list[Manifest]) -> Iterator[Manifest]:
    for each in objects:
        spec = each.get("spec", {})
        spec = spec.get("jobTemplate", {}).get("spec", spec)
        if "template" in spec:
            yield spec["template"]


def names(objects: list[Manifest], kind: str) -> list[str]:
    return [each["metadata"]["name"] for each in objects if each["kind"] == kind]


def test_the_chart_and_the_manifests_have_the_version_of_the_package() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert {chart["version"], chart["appVersion"], kubernetes.kustomization()["images"][0]["newTag"]} == {version}


def test_the_chart_has_current_copies_and_no_symbolic_links() -> None:
    stale = [path.name for path, text in manifests.chart_files().items() if path.read_text() != text]
    assert stale == [], "run `python -m scripts.manifests`"
    assert not any(path.is_symlink() for path in CHART.rglob("*"))


@pytest.mark.long
def test_the_plain_manifests_are_up_to_date() -> None:
    generated = manifests.generate(tool("helm"))
    assert {path: path.read_text() for path in generated} == generated, "run `python -m scripts.manifests`"
    applied = {*kubernetes.kustomization()["resources"], "kustomization.yaml", kubernetes.BACKUP_VOLUME}
    assert {path.name for path in generated} == applied


@pytest.mark.long
def test_every_object_is_valid_and_is_the_same_in_every_rendering() -> None:
    objects = render("shop", "12345", **EVERYTHING)
    assert objects == render("shop", "12345", **EVERYTHING)
    for each in objects:
        assert each["metadata"]["namespace"] == "12345"
        assert "helm.sh/hook" not in each["metadata"].get("annotations", {})
        if not each["apiVersion"].startswith("monitoring."):
            kubernetes_validate.validate(each, kubernetes_validate.latest_version(), strict=True)
    for template in pod_templates(objects):
        assert template["spec"]["imagePullSecrets"] == [{"name": "registry"}]
        assert "runAsUser" not in template["spec"]["securityContext"]
        assert (template["metadata"]["labels"]["team"], template["metadata"]["annotations"]) == (
            "shop",
            {"restart": "1"},
        )


@pytest.mark.long
def test_releases_have_valid_names_and_select_only_their_own_pods() -> None:
    releases = [render(release, "n" * 63, **EVERYTHING) for release in RELEASES]
    identities = [(each["kind"], each["metadata"]["name"]) for objects in releases for each in objects]
    assert len(set(identities)) == len(identities)
    for kind, name in identities:
        assert re.fullmatch("[a-z][-a-z0-9]*", name) and "ostraka" in name
        assert len(name) <= (52 if kind in ("StatefulSet", "CronJob") else 63)

    labels = [{each["metadata"]["labels"]["app.kubernetes.io/name"] for each in pod_templates(it)} for it in releases]
    assert len(set().union(*labels)) == sum(map(len, labels))
    for objects, own in zip(releases, labels, strict=True):
        assert set(re.findall(r'"app.kubernetes.io/name": "(.*?)"', json.dumps(objects))) == own


@pytest.mark.long
def test_scaling_and_new_users_do_not_restart_the_pods_but_run_new_jobs() -> None:
    before, after = render(), render(replicas=7, **documented_values("Add applications"))
    first, second = (find(objects, "StatefulSet", "ostraka")["spec"] for objects in (before, after))
    assert {**first, "replicas": 7} == second
    assert [name.rpartition("-")[0] for name in set(names(before, "Job")) & set(names(after, "Job"))] == [
        "ostraka-volume"
    ]


@pytest.mark.long
def test_the_setup_job_receives_the_preferred_zones() -> None:
    for values in ({}, {"preferLeaders": []}, documented_values("Zones")):
        containers = (each["spec"]["containers"][0] for each in pod_templates(render(**values)))
        (plan,) = next(each["args"] for each in containers if each["name"] == "setup")
        assert json.loads(plan)["leader_zones"] == values.get("preferLeaders")

    with pytest.raises(Rejected, match="needs the setup Job"):
        render(preferLeaders=["a"], setup={"enabled": False})


@pytest.mark.long
@pytest.mark.parametrize(("value", "is_formed"), [(True, True), (False, False), (None, True)])
def test_the_setup_job_forms_the_cluster_unless_that_is_turned_off(value: bool | None, is_formed: bool) -> None:
    containers = (each["spec"]["containers"][0] for each in pod_templates(render(setup={"init": value})))
    (plan,) = next(each["args"] for each in containers if each["name"] == "setup")
    assert json.loads(plan)["init"] is is_formed


@pytest.mark.long
def test_a_new_version_changes_no_immutable_field(tmp_path: Path) -> None:
    package = [tool("helm"), "package", CHART, "--version=9.0.0", "--app-version=9.0.0", f"--destination={tmp_path}"]
    subprocess.run(package, check=True, capture_output=True)

    before, after = render(), render(chart=tmp_path / "ostraka-9.0.0.tgz")
    assert kubernetes.immutable_fields(before) == kubernetes.immutable_fields(after)
    assert set(names(before, "Job")).isdisjoint(names(after, "Job"))


@pytest.mark.long
def test_the_monitoring_objects_match_the_files_for_prometheus() -> None:
    objects = render(**documented_values("Scrape the pods"))
    rules, monitor = (
        yaml.safe_load((OFFERED / name).read_text()) for name in ("ostraka.rules.yml", "pod-monitor.yaml")
    )
    assert find(objects, "PrometheusRule", "ostraka")["spec"] == rules
    assert find(objects, "PodMonitor", "ostraka")["spec"] == monitor["spec"]
    assert find(objects, "PodMonitor", "ostraka")["metadata"]["labels"]["release"] == "prometheus"


@pytest.mark.long
def test_the_pod_monitor_presents_the_certificate_of_its_user() -> None:
    users = [{"name": "prometheus", "grants": [{"permissions": ["monitor"]}]}]
    monitoring = {"podMonitor": True, "user": "prometheus"}
    objects = render(access={"users": users}, monitoring=monitoring, tls={"source": "cert-manager"})
    secret = find(objects, "Certificate", "ostraka-prometheus")["spec"]["secretName"]
    (endpoint,) = find(objects, "PodMonitor", "ostraka")["spec"]["podMetricsEndpoints"]
    assert endpoint["tlsConfig"]["cert"] == {"secret": {"name": secret, "key": "tls.crt"}}
    assert endpoint["tlsConfig"]["keySecret"] == {"name": secret, "key": "tls.key"}


@pytest.mark.long
def test_a_node_understands_the_settings() -> None:
    settings = {"history.revisions": 20_000_000, "history.age_ms": "6h", "check.repair": False}
    settings["access.audit_prefixes"] = ["a/", "b/"]
    (container,) = find(render(settings=settings), "StatefulSet", "ostraka")["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each["value"] for each in container["env"][-len(settings) :]}
    required = {"CLUSTER": "shop", "NODE": "n1", "DATA_DIR": "data", "MEMBERS": "n1=127.0.0.1:7501/127.0.0.1:7401"}
    config = Config.from_sources(None, variables | {f"OSTRAKA_{name}": value for name, value in required.items()}, {})
    assert (config.history.revisions, config.history.age_ms, config.check.repair) == (20_000_000, 21_600_000, False)
    assert config.access.audit_prefixes == (b"a/", b"b/")


@pytest.mark.long
def test_only_the_certificate_depends_on_the_cluster_domain() -> None:
    objects = render(clusterDomain="corp.example", tls={"source": "cert-manager", "extraNames": ["db.example"]})
    certificate = find(objects, "Certificate", "ostraka-node")
    assert {"ostraka-client.ostraka.svc.corp.example", "db.example"} <= set(certificate["spec"]["dnsNames"])
    assert not re.search("corp.example|cluster.local", json.dumps([each for each in objects if each != certificate]))


@pytest.mark.long
def test_the_optional_parts_can_be_left_out() -> None:
    off = {name: {"enabled": False} for name in ("setup", "backup", "networkPolicy")}
    kinds = {each["kind"] for each in render(tls={"source": "existing"}, **off)}
    assert kinds == {"StatefulSet", "Service", "PodDisruptionBudget"}


@pytest.mark.long
@pytest.mark.parametrize(("endpoint", "port"), [("", 443), ("http://s3.example", 80), ("https://[::1]:9000/", 9000)])
def test_the_backup_pods_can_reach_the_port_of_s3(endpoint: str, port: int) -> None:
    objects = render(backup={"s3": {"bucket": "backups", "credentialsSecret": "s3", "endpoint": endpoint}})
    assert {"ports": [{"port": port}]} in find(objects, "NetworkPolicy", "ostraka-backup")["spec"]["egress"]


def backup_pod(objects: list[Manifest]) -> Manifest:
    return find(objects, "CronJob", "ostraka-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def backup_variables(objects: list[Manifest]) -> dict[str, str | None]:
    listed = backup_pod(objects)["containers"][0]["env"]
    variables = {each["name"]: each.get("value") for each in listed}
    assert len(variables) == len(listed)
    return variables


@pytest.mark.long
def test_any_setting_reaches_rclone_and_replaces_that_of_the_chart() -> None:
    values = documented_values("Use a KMS key or other settings of rclone")
    values["backup"]["s3"]["keep"] = "all"
    values["backup"]["s3"]["options"] |= {"no_check_bucket": False, "chunk_size": 20_000_000}
    values["backup"]["env"].append({"name": "OSTRAKA_TIMEOUT", "value": "90"})
    expected = {
        "RCLONE_CONFIG_S3_SERVER_SIDE_ENCRYPTION": "aws:kms",
        "RCLONE_CONFIG_S3_NO_CHECK_BUCKET": "false",
        "RCLONE_CONFIG_S3_CHUNK_SIZE": "20000000",
        "RCLONE_BWLIMIT": "20M",
        "BACKUP_REMOTE_KEPT": "all",
        "OSTRAKA_TIMEOUT": "90",
    }
    assert backup_variables(render(**values)).items() >= expected.items()


@pytest.mark.long
def test_the_identity_of_the_pod_replaces_the_access_keys() -> None:
    values = documented_values("Upload without access keys")
    objects = render(**values)
    account = find(objects, "ServiceAccount", backup_pod(objects)["serviceAccountName"])
    assert account["metadata"]["annotations"] == values["backup"]["serviceAccount"]["annotations"]
    assert backup_variables(objects)["RCLONE_CONFIG_S3_ENV_AUTH"] == "true"
    assert not any("ACCESS_KEY" in name for name in backup_variables(objects))

    values["backup"]["serviceAccount"] = {"name": "uploads"}
    objects = render(**values)
    assert backup_pod(objects)["serviceAccountName"] == "uploads"
    assert set(names(objects, "ServiceAccount")) == {"ostraka-certs", "ostraka-setup"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("schedule", "period"),
    [("0 3 * * 0", None), ("@daily", None), ("@hourly", "1h"), ("5 */6 * * *", "6h"), ("0,30 * * * *", "1m")],
)
def test_the_period_of_retention_follows_the_schedule(schedule: str, period: str | None) -> None:
    assert backup_variables(render(backup={"schedule": schedule})).get("BACKUP_PERIOD") == period


@pytest.mark.long
def test_new_pod_labels_rename_every_job_and_break_no_selector() -> None:
    labels = {"app.kubernetes.io/name": "x", "app.kubernetes.io/component": "x", "sidecar": "true"}
    before = render()
    after = render(podLabels=labels, jobPodLabels={"sidecar": "false"})

    assert set(names(before, "Job")).isdisjoint(names(after, "Job"))
    for old, new in zip(pod_templates(before), pod_templates(after), strict=True):
        own = old["metadata"]["labels"]
        sidecar = "true" if own["app.kubernetes.io/name"] == "ostraka" else "false"
        assert new["metadata"]["labels"] == labels | own | {"sidecar": sidecar}


@pytest.mark.long
def test_an_existing_issuer_signs_only_the_certificate_of_the_nodes() -> None:
    values = documented_values("Choose the source of certificates")
    objects = render(**values)
    issuers = {name: find(objects, "Certificate", name)["spec"]["issuerRef"] for name in names(objects, "Certificate")}
    assert issuers.pop("ostraka-node") == values["tls"]["issuerRef"]
    assert {each["name"] for each in issuers.values()} == set(names(objects, "Issuer"))


@pytest.mark.long
def test_the_previous_values_configure_the_same_nodes_and_uploads(tmp_path: Path) -> None:
    """The old defaults replace the new ones, as with `helm upgrade --reuse-values`."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "values.yaml").write_bytes(subprocess.check_output([tool("helm"), "show", "values", PREVIOUS_CHART]))
    values = EVERYTHING | documented_values("Upload to S3") | {"settings": {"history_age_ms": "6h", "timeout": 30}}
    values["image"] = {"repository": "ostraka", "tag": yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]}

    before = render(chart=PREVIOUS_CHART, **values)
    after = render(chart=chart, **values)
    assert kubernetes.immutable_fields(before) == kubernetes.immutable_fields(after)
    old, new = (find(each, "StatefulSet", "ostraka")["spec"] for each in (before, after))
    assert old | {"volumeClaimTemplates": new["volumeClaimTemplates"]} == new  # Those are among the immutable fields.
    assert backup_variables(before) == backup_variables(after)


def users(*names: str, **grant: object) -> dict[str, object]:
    return {"access": {"users": [{"name": name, "grants": [{"permissions": ["read"], **grant}]} for name in names]}}


@pytest.mark.long
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {}}, "image.repository is required"),
        ({"image": {"repository": "ostraka:0.5.0"}}, "repository"),
        ({"replicaCount": 3}, "replicaCount"),
        ({"replicas": 2}, "replicas"),
        ({"replicas": 41}, "replicas"),
        ({"access": {"mode": False}}, "mode"),
        ({"settings": {"tls.ca": "other.crt"}}, "the chart sets tls.ca itself"),
        ({"backup": {"s3": {"bucket": "backups"}}}, "needs backup.s3.credentialsSecret"),
        ({"settings": {"history.age": "6h"}}, "no setting history.age"),
        ({"tls": {"issuerRef": {"name": "company-ca"}}}, "needs cert-manager"),
        ({"backup": {"s3": {"credentialsSecret": "s3", "podIdentity": True}}}, "only one of them"),
        ({"backup": {"keep": 0}}, "keep"),
        (users("shop"), "permissions"),
        (users("node", prefix=""), "give the user node another name"),
        (users("shop", "shop", prefix=""), "a name appears twice"),
        ({"monitoring": {"user": "admin"}}, "admin is not in access.users"),
    ],
)
def test_harmful_values_are_rejected(values: dict[str, object], message: str) -> None:
    with pytest.raises(Rejected, match=message):
        render(**values)
