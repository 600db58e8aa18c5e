"""The manifests of deploy/kubernetes are valid, and their pods form a cluster."""

import asyncio
import json
import re
import subprocess
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from deploy.kubernetes.update import LIST_MEMBERS, READY_CHECK
from tests.deploy import kubernetes
from tests.deploy.cluster import Node, serving
from tests.deploy.hosts import ADDRESS, Host, network
from tests.deploy.image import Image
from tests.e2e.commands import run
from tests.e2e.harness import tool, until
from tests.e2e.member import KILL_WITH_PARENT
from tests.e2e.tools.prometheus import OFFERED

CERT_MANAGER_API = "cert-manager.io/v1"
"""The API version of the resources that exist only if cert-manager is installed."""
README = (kubernetes.DIRECTORY.parent / "README.md").read_text()
BACKUP_JOB = kubernetes.named("CronJob", "ostraka-backup")["spec"]["jobTemplate"]["spec"]["template"]
BACKUP_SHELL = kubernetes.named("Deployment", "ostraka-backup-shell")["spec"]["template"]


@pytest.mark.scaled
@pytest.mark.parametrize(
    "manifest",
    [each for each in kubernetes.manifests() if each["apiVersion"] != CERT_MANAGER_API],
    ids=lambda each: f"{each['kind']}-{each['metadata']['name']}",
)
def test_a_manifest_is_valid(manifest: kubernetes.Manifest) -> None:
    kubernetes_validate.validate(manifest, kubernetes_validate.latest_version(), strict=True)


def test_the_manifests_keep_the_objects_and_the_identities_of_the_previous_release() -> None:
    old = list(yaml.safe_load_all(kubernetes.PREVIOUS_MANIFESTS.read_text()))
    new = kubernetes.manifests()
    assert kubernetes.immutable_fields(new) == kubernetes.immutable_fields(old)
    for each in old:
        current = kubernetes.find(new, each["kind"], each["metadata"]["name"])
        if each["kind"] in ("Issuer", "Certificate"):
            assert current["spec"] == each["spec"]
        if each["kind"] == "StatefulSet":  # The variables have the names and the addresses of the cluster's nodes.
            before, after = (it["spec"]["template"]["spec"]["containers"][0]["env"] for it in (each, current))
            assert [variable for variable in before if variable not in after] == []


def test_every_file_is_applied() -> None:
    files = {path.name for path in kubernetes.DIRECTORY.glob("*.y*ml")}
    assert files == {*kubernetes.kustomization()["resources"], "kustomization.yaml", kubernetes.BACKUP_VOLUME}
    assert f"apply --filename deploy/kubernetes/{kubernetes.BACKUP_VOLUME}" in README


def test_deleting_the_kustomization_deletes_no_volume() -> None:
    deleted = kubernetes.objects_in(*kubernetes.kustomization()["resources"])
    assert not {each["kind"] for each in deleted} & {"PersistentVolumeClaim", "Namespace"}
    retention = kubernetes.find(deleted, "StatefulSet", "ostraka")["spec"].get(
        "persistentVolumeClaimRetentionPolicy", {}
    )
    assert retention.get("whenDeleted", "Retain") == "Retain"


@pytest.mark.long
@pytest.mark.e2e
def test_pods_are_scraped_and_backed_up_with_access_control_on(image: Image, tmp_path: Path) -> None:
    pods = kubernetes.Pods(image, tmp_path)
    names = pods.names()
    with network(tmp_path, *([name, pods.domain(name), pods.service_domain()] for name in names)) as hosts:
        containers = [pods.container(name, host) for name, host in zip(names, hosts, strict=True)]
        nodes = [
            Node(container, pods.command(), containers[0], _probe(pods, name))
            for name, container in zip(names, containers, strict=True)
        ]
        with serving(nodes, containers[1], _init()):
            set_up = containers[0].run("sh", "-euc", "\n".join(_documented_in_a_pod("Plain manifests")))
            assert (set_up.returncode, set_up.stderr) == (0, "")
            as_node = ("--cert", "/etc/ostraka/certs/tls.crt", "--key", "/etc/ostraka/certs/tls.key")
            assert containers[0].run("ostraka", *as_node, "get", "greeting").returncode != 0
            assert containers[0].run(*_probe(pods, names[2])).returncode == 0
            assert containers[0].run(*_probe(pods, names[2], "livenessProbe")).returncode == 0
            assert containers[0].run(*READY_CHECK).returncode == 0
            members = json.loads(containers[0].output(*LIST_MEMBERS))["members"]
            assert sorted(member["node"] for member in members) == names
            _scrape(pods, hosts[0], tmp_path)
            job, shell = (pods.backup_container(template, hosts[0]) for template in (BACKUP_JOB, BACKUP_SHELL))
            job.output(*BACKUP_JOB["spec"]["containers"][0]["command"])
            assert "hello" in shell.output("sh", "-c", "ostraka backup query /backups/*.db 'select * from kv_text'")
            assert shell.output("ostraka", "get", "greeting") == "hello\n"

            assert "lacks the permission admin" in job.run("ostraka", "user", "remove", "admin").stderr
            assert "backup" in shell.output("ostraka", "user", "list"), "a restore needs an admin"
            containers[0].output("ostraka", "role", "grant", "backup", "admin")
            job.output("ostraka", "user", "remove", "admin")
            assert containers[0].run("ostraka", "user", "list").returncode != 0
            ((secret, key),) = re.findall(r"create secret generic (\S+) --from-file (\S+)=", README)
            pods.secrets.create(secret, key, "0123456789abcdef" * 4 + "\n")
            for name, host in zip(names, hosts, strict=True):
                pods.container(name, host)  # This updates the projected volume of the running pod.
            (emergency,) = _documented_in_a_pod("Use an emergency token")

            async def is_admitted() -> bool:
                return "backup" in containers[0].run("sh", "-c", emergency).stdout

            asyncio.run(until(is_admitted, "the node accepts the emergency token"))


@pytest.mark.deep
@pytest.mark.parametrize("template", [BACKUP_JOB, BACKUP_SHELL], ids=["job", "shell"])
def test_a_backup_pod_is_isolated_and_is_not_counted_as_a_node(template: kubernetes.Manifest) -> None:
    def selects(manifest: kubernetes.Manifest) -> bool:
        selector = manifest["spec"].get("selector") or manifest["spec"].get("podSelector")
        return (
            bool(selector) and selector.get("matchLabels", selector).items() <= template["metadata"]["labels"].items()
        )

    selecting = [each for each in kubernetes.manifests() if selects(each) and each["spec"].get("template") != template]
    assert selecting == [policy := kubernetes.named("NetworkPolicy", "ostraka-backup")]
    nodes = kubernetes.named("StatefulSet", "ostraka")["spec"]["selector"]
    assert {"ports": [{"port": 7401}], "to": [{"podSelector": nodes}]} in policy["spec"]["egress"]


@pytest.mark.long
@pytest.mark.e2e
def test_a_pod_without_its_volume_replaces_itself_and_an_extra_pod_joins_and_leaves(
    image: Image, tmp_path: Path
) -> None:
    pods = kubernetes.Pods(image, tmp_path)
    names = [*pods.names(), "ostraka-3"]
    pods.zones.update(zip(names, ("zone-a", "zone-a", "zone-b", "zone-c"), strict=True))
    with network(tmp_path, *([name, pods.domain(name), pods.service_domain()] for name in names)) as hosts:

        def create(number: int) -> Node:
            container = pods.container(names[number], hosts[number])
            return Node(container, pods.command(), container, _probe(pods, names[number]))

        def votes() -> dict[str, int]:
            report = json.loads(client.output("ostraka", "node", "list", "--json"))
            return {node["node"]: node["votes"] for node in report["nodes"] if node["state"] == "active"}

        async def spans_all_zones() -> bool:
            return votes().get(names[3]) == 2

        founders = [create(number) for number in range(3)]
        client = founders[2].container
        with serving(founders, client, _init()) as running:
            running.kill(founders[0])
            pods.delete_volumes(names[0])
            running.start(create(0))
            running.until_ready()
            # The disruption budget now permits an eviction, so the replacement must already have all votes.
            running.kill(founders[1])
            assert client.output("ostraka", "--timeout=20", "get", "greeting") == "hello\n"

            pods.delete_volumes(names[1])
            running.start(create(1), fourth := create(3))
            running.until_ready()
            asyncio.run(until(spans_all_zones, "the pod in the third zone votes in both groups"))

            client.output("ostraka", "node", "remove", names[3])
            running.kill(fourth)  # The operator lowers `replicas`.
            assert votes() == dict.fromkeys(names[:3], 2)
            assert client.output("ostraka", "get", "greeting") == "hello\n"


@pytest.mark.long
@pytest.mark.e2e
def test_pods_without_volumes_stay_alive_and_form_no_second_cluster(image: Image, tmp_path: Path) -> None:
    pods = kubernetes.Pods(image, tmp_path)
    names = pods.names()
    with (
        network(tmp_path, *([name, pods.domain(name), pods.service_domain()] for name in names)) as hosts,
        ExitStack() as stack,
    ):
        containers = [pods.container(name, host) for name, host in zip(names, hosts, strict=True)]
        for container in containers:
            stack.enter_context(container.running(*pods.command()))

        async def has_met_the_others() -> bool:
            reason = containers[0].run(*READY_CHECK).stderr
            return all(f"node {name} does not belong to a running cluster" in reason for name in names[1:])

        asyncio.run(until(has_met_the_others, "the first pod reports that the others have no cluster either"))
        for name in names:
            assert containers[0].run(*_probe(pods, name, "startupProbe")).returncode == 0
            assert containers[0].run(*_probe(pods, name, "livenessProbe")).returncode == 0
            assert containers[0].run(*_probe(pods, name)).returncode != 0


@pytest.mark.long
@pytest.mark.e2e
def test_with_the_etcd_component_an_application_reaches_every_pod_through_both_ports(image, tmp_path):
    pods = kubernetes.Pods(image, tmp_path, "etcd")
    names = pods.names()
    numbers = {port["name"]: port["containerPort"] for port in pods.main["ports"]}
    service = {port["name"]: port for port in kubernetes.named("Service", "ostraka-client", "etcd")["spec"]["ports"]}
    assert {"ports": [{"port": "etcd"}, {"port": "etcd-http"}]} in (
        kubernetes.named("NetworkPolicy", "ostraka", "etcd")["spec"]["ingress"]
    )
    grpc_port, json_port = (numbers[service[name]["targetPort"]] for name in ("etcd", "etcd-http"))
    domain = "ostraka-client.ostraka.svc"
    ca, certificate, key = (
        str(tmp_path / "secrets" / name)
        for name in ("ostraka-node/ca.crt", "ostraka-client/tls.crt", "ostraka-client/tls.key")
    )
    pod_names = ([name, pods.domain(name), pods.service_domain(), *[domain] * (name == names[1])] for name in names)
    with network(tmp_path, *pod_names, ["application"]) as (*hosts, application):
        containers = [pods.container(name, host) for name, host in zip(names, hosts, strict=True)]
        nodes = [
            Node(container, pods.command(), container, _probe(pods, name))
            for name, container in zip(names, containers, strict=True)
        ]
        with serving(nodes, containers[0], _init()):
            commands = _documented_in_a_pod("Plain manifests") + _documented_in_a_pod(
                "Serve etcd's API with the manifests"
            )
            containers[0].output("sh", "-euc", "\n".join(commands))

            def etcdctl(endpoint, *arguments):
                options = (f"--cacert={ca}", f"--cert={certificate}", f"--key={key}", "--command-timeout=1m")
                return application.output(tool("etcdctl"), f"--endpoints={endpoint}", *options, *arguments)

            def post(url, body):
                options = ("--cacert", ca, "--cert", certificate, "--key", key, "--noproxy", "*", "--data", body)
                return json.loads(application.output("curl", "--fail", "--silent", *options, url))

            etcdctl(f"https://{domain}:{grpc_port}", "put", "/shop/greeting", "hello")
            listed = json.loads(etcdctl(f"https://{domain}:{grpc_port}", "member", "list", "--write-out=json"))
            values = [
                etcdctl(member["clientURLs"][0], "get", "/shop/greeting", "--print-value-only")
                for member in listed["members"]
            ]
            assert values == ["hello\n"] * len(names)
            listed = post(f"https://{domain}:{json_port}/v3/cluster/member/list", "{}")
            request = json.dumps({"key": b64encode(b"/shop/greeting").decode()})
            assert post(f"https://{domain}:{grpc_port}/v3/kv/range", request)["count"] == "1"
            counts = [post(f"{member['clientURLs'][0]}/v3/kv/range", request)["count"] for member in listed["members"]]
            assert counts == ["1"] * len(names)


def _documented_in_a_pod(heading: str) -> list[str]:
    """Return the commands that a section of the README runs in the first pod."""
    section = README.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return re.findall(r"^kubectl --namespace ostraka exec ostraka-0 -- (.*)$", section, re.MULTILINE)


def _init() -> str:
    """Return the command with which the README forms the cluster."""
    (command,) = (each for each in _documented_in_a_pod("Plain manifests") if each.startswith("ostraka init"))
    return command


@pytest.mark.deep
def test_the_pod_monitor_matches_the_scrape_configuration() -> None:
    (job,) = yaml.safe_load((OFFERED / "kubernetes.yml").read_text())["scrape_configs"]
    assert job["kubernetes_sd_configs"][0]["namespaces"]["names"] == [kubernetes.kustomization()["namespace"]]
    monitor = yaml.safe_load((OFFERED / "pod-monitor.yaml").read_text())["spec"]
    assert monitor["selector"] == kubernetes.named("StatefulSet", "ostraka")["spec"]["selector"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    assert (endpoint["port"], endpoint["scheme"]) == ("http", job["scheme"])
    secret = {"name": kubernetes.named("Certificate", "ostraka-node")["spec"]["secretName"], "key": "ca.crt"}
    assert endpoint["tlsConfig"] == {"ca": {"secret": secret}, "serverName": job["tls_config"]["server_name"]}


def _scrape(pods: kubernetes.Pods, host: Host, directory: Path) -> None:
    """Run Prometheus with kubernetes.yml until it has scraped every pod.

    A static list replaces service discovery, which Debian's build of Prometheus does not support for Kubernetes.
    """
    (job,) = yaml.safe_load((OFFERED / "kubernetes.yml").read_text())["scrape_configs"]
    (directory / "ca.crt").write_bytes(pods.secrets["ostraka-node"]["ca.crt"])
    job["tls_config"]["ca_file"] = str(directory / "ca.crt")
    del job["kubernetes_sd_configs"]
    application = pods.spec["template"]["metadata"]["labels"]["app.kubernetes.io/name"]
    job["static_configs"] = [
        {
            "targets": [f"{ADDRESS.format(number)}:{port['containerPort']}"],
            "labels": {
                "__meta_kubernetes_pod_name": name,
                "__meta_kubernetes_pod_label_app_kubernetes_io_name": application,
                "__meta_kubernetes_pod_container_port_name": port["name"],
            },
        }
        for number, name in enumerate(pods.names(), 1)
        for port in pods.main["ports"]
    ]
    config = directory / "prometheus.yml"
    config.write_text(yaml.safe_dump({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}))

    async def has_scraped_all() -> bool:
        query = 'count(ostraka_ready{instance=~"ostraka-."}) unless count(up == 0)'
        result = run(*host.enter, tool("promtool"), "query", "instant", "http://127.0.0.1:9090", query)
        return f"=> {len(pods.names())} @" in result.stdout

    command = [tool("prometheus"), f"--config.file={config}", f"--storage.tsdb.path={directory / 'tsdb'}"]
    with subprocess.Popen([*KILL_WITH_PARENT, *host.enter, *command], stdin=subprocess.DEVNULL) as prometheus:
        try:
            asyncio.run(until(has_scraped_all, "Prometheus scrapes every pod"))
        finally:
            prometheus.kill()


def _probe(pods: kubernetes.Pods, name: str, kind: str = "readinessProbe") -> list[str]:
    """Return a command that runs a probe as the kubelet does, without verifying the certificate."""
    probe = pods.main[kind]["httpGet"]
    (port,) = (each["containerPort"] for each in pods.main["ports"] if each["name"] == probe["port"])
    url = f"{probe['scheme'].lower()}://{pods.domain(name)}:{port}{probe['path']}"
    return ["curl", "--insecure", "--fail", "--silent", url]
