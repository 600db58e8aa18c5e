"""The example configuration lists every setting, and is valid without changes."""

from pathlib import Path

import pytest

from ostraka_server.base.config import Config
from tests.deploy import node_toml


def test_the_example_is_up_to_date(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--rewrite"):
        node_toml.FILE.write_text(node_toml.rendered())
    assert node_toml.FILE.read_text() == node_toml.rendered(), "run this test with --rewrite"


def test_the_commented_defaults_match_the_real_defaults(tmp_path: Path) -> None:
    """Uncommenting a setting therefore changes nothing."""
    everything = tmp_path / "node.toml"
    everything.write_text(node_toml.with_defaults(node_toml.FILE.read_text()))
    unmodified = Config.from_sources(node_toml.FILE, {}, {})
    assert unmodified.require_tls
    assert Config.from_sources(everything, {}, {}) == unmodified
