"""kubeadm accepts the cluster as an external etcd. It requests /version from the endpoints that are meant for gRPC."""

import json
from collections.abc import Mapping

import pytest

from ostraka.testing._devcluster.ports import find_free
from tests.interop.programs import CommandFailed, Programs
from tests.interop.store import SecuredStore, Store

HOST_CHECKS = (
    *("IsPrivilegedUser", "NumCPU", "Mem", "Swap", "SystemVerification", "CRI", "ContainerRuntimeVersion"),
    *("Service-Kubelet", "KubeletVersion", "Port-10250", "Port-10257", "Port-10259"),
    *("FileContent--proc-sys-net-ipv4-ip_forward", "FileExisting-losetup", "FileExisting-mount", "FileExisting-cp"),
)
"""The checks of whether this machine could be a Kubernetes node."""


def preflight(programs: Programs, external_etcd: Mapping[str, object]) -> None:
    """Run kubeadm's checks. Raises CommandFailed.

    kubeadm contacts only the endpoints: its version is given, a dry run pulls no image, and its container runtime is a
    socket that does not exist.
    """
    api = "kubeadm.k8s.io/v1beta4"
    node = {
        "name": "localhost",
        "criSocket": f"unix://{programs.directory}/no-runtime.sock",
        "ignorePreflightErrors": HOST_CHECKS,
    }
    endpoint = {"bindPort": find_free(1)[0]}
    version = programs.output("kubeadm", "version", "--output=short")
    documents = (
        {"apiVersion": api, "kind": "InitConfiguration", "nodeRegistration": node, "localAPIEndpoint": endpoint},
        {"apiVersion": api, "kind": "ClusterConfiguration", "kubernetesVersion": version}
        | {"etcd": {"external": external_etcd}},
    )
    file = programs.write("kubeadm.yaml", "\n---\n".join(map(json.dumps, documents)))
    scratch = f"KUBEADM_INIT_DRYRUN_DIR={programs.directory}"
    programs.output("env", scratch, "kubeadm", "init", "phase", "preflight", "--dry-run", "--config", file)


def test_kubeadm_accepts_the_etcd_ports(store: Store, programs: Programs) -> None:
    preflight(programs, {"endpoints": [f"http://{address}" for address in store.grpc]})


def test_kubeadm_accepts_the_etcd_port_with_mutual_tls(secured: SecuredStore, programs: Programs) -> None:
    files = zip(("caFile", "certFile", "keyFile"), secured.copy_certificates("kubernetes", programs), strict=True)
    preflight(programs, {"endpoints": [f"https://{secured.grpc}"], **dict(files)})


def test_kubeadm_rejects_a_port_that_serves_only_grpc(store: Store, programs: Programs) -> None:
    """This shows that the configuration does not disable the check of etcd."""
    with pytest.raises(CommandFailed, match="ERROR ExternalEtcdVersion"):
        preflight(programs, {"endpoints": [f"http://{store.native[0]}"]})
