"""Adding, wiping and removing the nodes of a running development cluster."""

import json
import signal
import socket
from pathlib import Path

import pytest

from ostraka._protocol import tokens
from ostraka.testing._devcluster.plan import next_name, plan
from ostraka.testing._devcluster.ports import HOST, find_free
from ostraka.v1.cluster_pb2 import Node, NodesResponse, Shard, ShardsResponse
from ostraka_cli.dev import command as dev
from ostraka_cli.dev.control import PIPE, Request, is_listening, listening, receive, send
from ostraka_cli.dev.files import ClusterFiles
from ostraka_cli.dev.newcomer import why_not_wipe
from ostraka_cli.dev.supervisor import Log, Ready, Send, Start, Supervisor, Wipe
from ostraka_server.base.config import Config
from tests.cli.fakes import Runner


@pytest.fixture
def files(tmp_path: Path) -> ClusterFiles:
    files = ClusterFiles(plan(3, tmp_path, 0), tmp_path, 0, (), lambda *_: None)
    files.write()
    for node in files.nodes:
        node.data.mkdir()
    write_pids(files)
    return files


def write_pids(files: ClusterFiles) -> None:
    files.write_pids({node.name: None for node in files.nodes})


def test_every_node_accepts_an_admin_token_that_survives_a_restart(files: ClusterFiles) -> None:
    file = Path(json.loads((files.data_dir / "cluster.json").read_text())["admin_token_file"])
    token = tokens.read(file)
    files.add("n4")
    files.write()
    assert {Config.from_sources(node.config_file, {}, {}).access.admin_token_file for node in files.nodes} == {file}
    assert (tokens.read(file), file.stat().st_mode & 0o777) == (token, 0o600)
    assert dev.environment({"OSTRAKA_TOKEN": token, "OSTRAKA_TOKEN_FILE": "f", "HOME": "h"}, files.nodes) == {
        "HOME": "h"
    }


def running(*nodes: str) -> Supervisor:
    supervisor = Supervisor(nodes)
    for node in nodes:
        supervisor.started(node, 0)
    return supervisor


def test_data_is_deleted_only_after_the_process_has_exited() -> None:
    supervisor = running("n1")
    supervisor.wipe("n1")
    assert supervisor.actions(1) == [Send("n1", signal.SIGKILL)]
    supervisor.exited("n1", -signal.SIGKILL, 2)
    assert [type(action) for action in supervisor.actions(2)] == [Wipe, Log, Start]


def test_no_data_is_deleted_once_the_cluster_is_stopping() -> None:
    supervisor = running("n1")
    supervisor.wipe("n1")
    supervisor.stop(1)
    supervisor.exited("n1", -signal.SIGKILL, 2)
    supervisor.wipe("n1")
    assert (supervisor.actions(2), supervisor.exit_code) == ([], 0)


def test_a_removed_node_is_neither_restarted_nor_awaited() -> None:
    supervisor = running("n1", "n2")
    supervisor.probed("n1", True, 1)
    supervisor.removed("n2")
    assert [type(action) for action in supervisor.actions(100)] == [Log, Ready]
    supervisor.add("n3")
    assert (supervisor.actions(100), supervisor.exit_code) == ([Start("n3")], None)


def test_no_node_can_form_a_new_cluster_after_a_change(files: ClusterFiles) -> None:
    assert not Config.from_sources(files.nodes[0].config_file, {}, {}).join
    files.wipe(files.nodes[1])
    assert [node.data.exists() for node in files.nodes] == [True, False, True]
    for node in files.nodes:
        config = Config.from_sources(node.config_file, {}, {})
        assert (len(config.join), len(config.members)) == (2, 0)


@pytest.mark.deep
def test_a_new_node_avoids_a_busy_port_and_the_name_of_a_removed_node(files: ClusterFiles) -> None:
    (port,) = find_free(1)
    files.base_port = port - 4
    with socket.create_server((HOST, port)):
        added = files.add("n4")
    assert added.client_port != port
    files.forget(added)
    assert next_name([node.name for node in files.nodes], files.data_dir) == "n5"


def test_the_original_command_restarts_the_current_nodes(
    files: ClusterFiles, ostraka: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = list[str]()
    monkeypatch.setattr(dev, "run_cluster", lambda nodes, *_: started.append(" ".join(n.name for n in nodes)))
    for name in ("n4", "n5"):
        files.add(name)
    files.forget(files.nodes[0])
    write_pids(files)
    start = ("dev", "--data-dir", str(files.data_dir), "--base-port", "0")
    assert [ostraka(*start, *nodes).code for nodes in ((), ("--nodes", "4"), ("--nodes", "5"))] == [0, 0, 2]
    for node in files.nodes:
        files.wipe(node)
    assert ostraka(*start).code == 0
    assert started == ["n2 n3 n4 n5", "n2 n3 n4 n5", "n1 n2 n3"]


def test_requests_arrive_only_while_the_supervisor_listens(tmp_path: Path) -> None:
    (tmp_path / PIPE).write_text("left over")
    assert not is_listening(tmp_path)
    requests = [Request("n4"), Request("../n1", wipe=True), Request("n2", wipe=True)]
    with listening(tmp_path) as pipe:
        assert pipe is not None and is_listening(tmp_path)
        for request in requests:
            send(tmp_path, request)
        assert receive(pipe) == [requests[0], requests[2]]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("--replace-node", "n9"), "no node named 'n9': use one of n1, n2, n3"),
        (("--replace-node", ""), "no node named ''"),
        (("--replace-node", "n1", "--add-node"), "not both"),
        (("--add-node", "--tls"), "--tls applies only when a cluster starts"),
        (("--pending",), "--pending requires"),
    ],
)
def test_invalid_requests_are_rejected(files: ClusterFiles, ostraka: Runner, arguments, problem: str) -> None:
    with listening(files.data_dir):
        outcome = ostraka("dev", "--data-dir", str(files.data_dir), *arguments)
    assert (outcome.code, problem in outcome.err.decode()) == (2, True)


def test_a_change_needs_a_running_cluster(files: ClusterFiles, ostraka: Runner) -> None:
    outcome = ostraka("dev", "--data-dir", str(files.data_dir), "--add-node")
    assert (outcome.code, b"no `ostraka dev` is running" in outcome.err) == (2, True)


def test_a_node_is_wiped_only_if_the_cluster_survives() -> None:
    report = NodesResponse(nodes=[Node(node=f"n{i}", state=Node.ACTIVE, reachable=i != 3) for i in (1, 2, 3)])
    three, one = (ShardsResponse(shards=[Shard(shard=1, replica_nodes=n)]) for n in (["n1", "n2", "n3"], ["n1"]))
    assert why_not_wipe("n3", report, three) is None
    assert "n3 cannot be reached" in str(why_not_wipe("n1", report, three))
    report.nodes[2].reachable = True
    assert why_not_wipe("n2", report, one) is None
    assert "shard 1 would lose the quorum" in str(why_not_wipe("n1", report, one))
    report.nodes[1].state = Node.LEAVING
    assert "another change" in str(why_not_wipe("n1", report, three))
