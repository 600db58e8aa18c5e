"""The chart's backup pods upload to a real S3 server with the image's rclone, and restore a lost cluster from it."""

import asyncio
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from tests.certificates import create_certs
from tests.client.backup.files import create
from tests.deploy import kubernetes
from tests.deploy.chart import documented, documented_values, render
from tests.deploy.cluster import Node, serving
from tests.deploy.container import Container
from tests.deploy.hosts import Host, network
from tests.deploy.image import Image
from tests.e2e.harness import tool, until
from tests.e2e.member import KILL_WITH_PARENT
from tests.processes import in_background

pytestmark = [pytest.mark.e2e, pytest.mark.long]

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "backups", "AWS_SECRET_ACCESS_KEY": "not-a-secret"}
OLD = [f"ostraka-2020010{day}T030000Z.db" for day in (1, 2)]
OF_LOST_CLUSTER = "ostraka-20190101T030000Z.db"
FORM = "ostraka init --timeout 60; ostraka user add backup --permissions backup --certificate backup"
READY = ("python", "/opt/ostraka/healthcheck.py", "/readyz")


@contextmanager
def s3_server(host: Host, directory: Path) -> Iterator[None]:
    """Serve `directory`/buckets over HTTPS, to clients that sign their requests with CREDENTIALS."""
    options = ("--addr=:443", f"--cert={directory}/s3.crt", f"--key={directory}/s3.key", "--config=/dev/null")
    command = (tool("rclone"), "serve", "s3", f"--auth-key={','.join(CREDENTIALS.values())}", *options)
    with in_background([*KILL_WITH_PARENT, *host.enter, *command, f"{directory}/buckets"], directory / "s3.log"):
        yield


def last_backup(node: Container) -> float:
    metrics = node.output(
        "curl", "--silent", "--cacert", node.environment["OSTRAKA_CA"], "https://localhost:9401/metrics"
    )
    (value,) = re.findall(r"^ostraka_last_backup_timestamp_seconds\S* (\S+)$", metrics, re.MULTILINE)
    return float(value)


def test_a_backup_counts_once_it_is_uploaded_and_restores_a_lost_cluster(image: Image, tmp_path: Path) -> None:
    values = documented_values("Upload to S3")
    values["backup"]["s3"] |= {"keep": 2, "caSecret": "s3-ca", "endpoint": "https://s3"}
    values["backup"]["shell"] = True
    objects = render("shop", "data", replicas=1, tls={"source": "cert-manager"}, **values)
    job = kubernetes.find(objects, "CronJob", "shop-ostraka-backup")["spec"]["jobTemplate"]["spec"]["template"]
    shell = kubernetes.find(objects, "Deployment", "shop-ostraka-backup-shell")["spec"]
    assert shell["replicas"] == 1
    back_up = job["spec"]["containers"][0]["command"]

    s3 = create_certs(tmp_path / "s3", "s3")
    remote = s3 / "buckets" / "backups" / "data" / "shop-ostraka"
    remote.mkdir(parents=True)
    (remote / "notes.txt").write_text("old")
    create(remote / OF_LOST_CLUSTER)

    pods = kubernetes.Pods(image, tmp_path, rendered=objects)
    pods.secrets.create("s3-ca", "ca.crt", (s3 / "ca.crt").read_text())
    for key, value in CREDENTIALS.items():
        pods.secrets.create("s3-credentials", key, value)
    (pod,) = pods.names()
    with (
        network(tmp_path, [pods.domain(pod), pods.service_domain()], ["s3"]) as (host, s3_host),
        s3_server(s3_host, s3),
    ):
        node, backup = pods.container(pod, host), pods.backup_container(job, host)

        async def is_listening() -> bool:
            return backup.run("curl", "--silent", "--insecure", "https://s3").returncode == 0

        with serving([Node(node, pods.command(), node, READY)], node, FORM):
            asyncio.run(until(is_listening, "the S3 server has started"))
            wrong = replace(backup, environment={**backup.environment, "RCLONE_CONFIG_S3_SECRET_ACCESS_KEY": "wrong"})
            failed = wrong.run(*back_up)
            assert (failed.returncode, last_backup(node)) == (2, 0)
            assert "SignatureDoesNotMatch" in failed.stderr
            assert len(list(remote.iterdir())) == 2

            for name in OLD:
                backup.output("sh", "-c", f'rclone copyto /backups/not-uploaded.db "$BACKUP_REMOTE/{name}"')

            node.output("ostraka", "put", "saved", "in S3")
            backup.output(*back_up)
            assert last_backup(node) > 0
        *kept, new = sorted(path.name for path in remote.iterdir())
        assert kept == ["notes.txt", OF_LOST_CLUSTER, OLD[1]]

        shutil.rmtree(tmp_path / "claims")
        node, restoring = pods.container(pod, host), pods.backup_container(shell["template"], host)
        (download,) = documented("Restore in Kubernetes", "sh")
        restore = re.sub(r"ostraka-[-\w]+\.db", new, download) + "\nostraka restore --timeout 60 /backups/restore.db"
        with serving([Node(node, pods.command(), node, READY)], restoring, restore):
            assert node.output("ostraka", "get", "saved") == "in S3\n"
