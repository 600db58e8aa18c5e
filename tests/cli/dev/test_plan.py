"""Names, ports and files of a development cluster."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from ostraka.testing._devcluster.plan import Node, Placement, Saved, node_toml, nodes_in, plan, write_cluster_json
from ostraka.testing._devcluster.ports import reserve
from ostraka_cli.dev.command import banner, environment
from ostraka_server.base.config import Config
from tests.cli.fakes import Runner


@pytest.fixture
def nodes(tmp_path: Path) -> list[Node]:
    return plan(3, tmp_path, 7400)


def test_ports_follow_from_the_base_port(nodes: list[Node], tmp_path: Path) -> None:
    assert nodes[0] == Node("n1", tmp_path / "n1", 7401, 7501, 9401)
    assert nodes[2] == Node("n3", tmp_path / "n3", 7403, 7503, 9403)


def test_base_port_0_picks_distinct_free_ports(tmp_path: Path) -> None:
    free = plan(5, tmp_path, 0)
    ports = [port for node in free for port in (node.client_port, node.replica_port, node.http_port)]
    assert len(set(ports)) == 15
    assert all(1024 <= port <= 65535 for port in ports)


def test_no_other_cluster_can_choose_the_ports_of_a_node_that_is_not_listening_yet(tmp_path):
    (node,) = plan(1, tmp_path, 0)
    with ExitStack() as held:
        assert [reserve(port, held) for port in node.ports] == [False] * 3


def test_the_generated_configurations_are_valid_and_agree_on_the_members(nodes: list[Node]) -> None:
    configs = []
    for node in nodes:
        node.directory.mkdir()
        node.config_file.write_text(node_toml(node, nodes, "dev"))
        configs.append(Config.from_sources(node.config_file, {}, {}))
    assert len({config.members for config in configs}) == 1
    second = configs[1]
    assert (second.cluster, second.node) == ("dev", "n2")
    assert second.data_dir == nodes[1].directory / "data"
    assert (second.listen_client.port, second.listen_replica.port, second.listen_http.port) == (7402, 7502, 9402)


def test_a_path_with_quotes_and_umlauts_is_preserved(tmp_path: Path) -> None:
    directory = tmp_path / 'a "b" \\ ü'
    (node,) = plan(1, directory, 7400)
    node.directory.mkdir(parents=True)
    node.config_file.write_text(node_toml(node, [node], "dev"), "utf-8")
    assert Config.from_sources(node.config_file, {}, {}).data_dir == directory / "n1" / "data"


def test_cluster_json_lists_addresses_and_processes(nodes: list[Node], tmp_path: Path) -> None:
    file = tmp_path / "cluster.json"
    assert nodes_in(file) is None
    write_cluster_json(file, nodes, {"n1": 11, "n2": None, "n3": 13}, supervisor=10)
    document = json.loads(file.read_text())
    assert document["supervisor_pid"] == 10
    assert document["endpoints"] == ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]
    assert [node["pid"] for node in document["nodes"]] == [11, None, 13]
    assert document["nodes"][1]["http_address"] == "127.0.0.1:9402"
    assert nodes_in(file) == Saved(["n1", "n2", "n3"], document["endpoints"], founders=None, has_tls=False)


@pytest.mark.parametrize("content", [b"", b"{}", b"[]", b'{"nodes": 3}', b"\xff", b"[" * 100_000])
def test_an_invalid_cluster_json_is_reported(content: bytes, tmp_path: Path) -> None:
    file = tmp_path / "cluster.json"
    file.write_bytes(content)
    with pytest.raises(ValueError, match=r"cluster\.json is damaged or was not written by `ostraka dev`"):
        nodes_in(file)


def test_variables_may_tune_the_nodes_but_not_change_their_identity(nodes: list[Node]) -> None:
    kept = {"OSTRAKA_LOGGING_LEVEL": "debug", "PATH": "/bin"}
    mixed = {"OSTRAKA_NODE": "x", "OSTRAKA_MEMBERS": "x", "OSTRAKA_LISTEN_HTTP": "h:1", "OSTRAKA_DATA_DIR": "/x"}
    mixed |= {"OSTRAKA_TLS_CERT": "/x.crt", "OSTRAKA_TLS_HTTP_CA": "/x.crt"}
    assert environment(kept | mixed, nodes) == kept


def test_the_banner_names_the_endpoint_only_if_it_is_not_the_default(nodes: list[Node], tmp_path: Path) -> None:
    assert "--endpoints" not in banner([node.endpoint for node in nodes], tmp_path)
    assert "--endpoints 127.0.0.1:8001 put greeting hello" in banner(["127.0.0.1:8001"], tmp_path)


def test_a_different_number_of_nodes_is_rejected(ostraka: Runner, nodes: list[Node], tmp_path: Path) -> None:
    write_cluster_json(tmp_path / "cluster.json", nodes, {node.name: None for node in nodes}, supervisor=1)
    outcome = ostraka("dev", "--nodes", "5", "--data-dir", str(tmp_path))
    assert outcome.code == 2
    assert b"contains a cluster of 3 nodes: use --nodes 3 or another --data-dir" in outcome.err


def test_the_nodes_get_the_replication_factor_and_take_the_zones_in_turn(tmp_path: Path) -> None:
    nodes, placement, found = plan(4, tmp_path, 7400), Placement(replicas=3, zones=3), []
    variables = environment({"OSTRAKA_ZONE": "x", "OSTRAKA_PLACEMENT_REPLICAS": "1"}, nodes, (), placement)
    for node in nodes:
        node.directory.mkdir()
        node.config_file.write_text(node_toml(node, nodes, "dev", ["m"], placement=placement))
        config = Config.from_sources(node.config_file, variables, {})
        found.append((config.zone, config.placement.replicas))
    assert found == [("z1", 3), ("z2", 3), ("z3", 3), ("z1", 3)]


@pytest.mark.parametrize(("replicas", "problem"), [("5", b"add --nodes 5"), ("2", b"is not one of")])
def test_an_impossible_replication_factor_is_rejected(ostraka: Runner, tmp_path: Path, replicas, problem) -> None:
    outcome = ostraka("dev", "--replicas", replicas, "--data-dir", str(tmp_path), "--base-port", "0")
    assert outcome.code == 2
    assert problem in outcome.err
