"""`ostraka dev --split-at` passes its keys to the nodes as shard boundaries."""

from pathlib import Path

import pytest

from ostraka.testing._devcluster.plan import node_toml, plan
from ostraka_server.base.config import Config
from ostraka_server.base.config.settings import ConfigError


def configured(tmp_path: Path, *split_at: str) -> tuple[bytes, ...]:
    """Return the split keys in the nodes' configurations, which must all agree."""
    nodes, found = plan(2, tmp_path, 7400), set()
    for node in nodes:
        node.directory.mkdir()
        node.config_file.write_text(node_toml(node, nodes, "dev", split_at), "utf-8")
        found.add(Config.from_sources(node.config_file, {}, {}).split_at)
    (keys,) = found
    return keys


def test_there_is_one_shard_by_default(tmp_path: Path) -> None:
    assert configured(tmp_path) == ()


def test_keys_may_be_given_in_any_order_and_twice(tmp_path: Path) -> None:
    assert configured(tmp_path, "users/", "b", "users/", "orders/", "b") == (b"b", b"orders/", b"users/")


def test_keys_are_passed_unchanged(tmp_path: Path) -> None:
    keys = ["a,b", ' "x" ', "größe", "\\", "[1]", "\t"]
    assert configured(tmp_path, *keys) == tuple(sorted(key.encode() for key in keys))


def test_an_empty_key_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"split_at: expected KEY,\.\.\. or a list of non-empty strings"):
        configured(tmp_path, "b", "")


def test_a_standalone_node_reads_the_keys_from_its_environment(tmp_path: Path) -> None:
    (node,) = plan(1, tmp_path, 7400)
    node.directory.mkdir()
    node.config_file.write_text(node_toml(node, [node], "dev"), "utf-8")
    config = Config.from_sources(node.config_file, {"OSTRAKA_SPLIT_AT": "users/, b,users/"}, {})
    assert config.split_at == (b"b", b"users/")
