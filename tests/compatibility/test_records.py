"""Everything that the last release offered to programs is still there, and means the same."""

from pathlib import Path

import pytest

from ostraka_server.base.config import Config
from tests.compatibility import (
    cluster_output,
    command_line,
    configuration,
    messages,
    metrics,
    modules,
    output,
    sdk,
    server_process,
)
from tests.compatibility.comparison import Offer, broken, load
from tests.repo.sources import ROOT
from tests.server.node.exposed_metrics import exposed

(RECORD,) = (Path(__file__).parent / "records").iterdir()
INTENDED = {line for file in Path(__file__).parent.glob("breaks/*.txt") for line in file.read_text().splitlines()}
"""The breaks for which the changelog has an upgrade step."""


def compare(recorded: Offer, offered: Offer) -> None:
    lines = [line for line in broken(recorded, offered) if line not in INTENDED]
    assert not lines, "\n".join(["programs that rely on this break:", *lines])


@pytest.mark.broad
def test_the_sdk():
    recorded = load(RECORD / "sdk.json")
    compare(recorded, sdk.offered(sdk.names_of(recorded)))


def test_the_module_paths():
    recorded = load(RECORD / "modules.json")
    compare(recorded, modules.offered(recorded))


def test_a_module_path_that_no_longer_exists_is_reported():
    recorded = {"ostraka.aio": {}, "ostraka.removed": {}}
    assert broken(recorded, modules.offered(recorded)) == ["ostraka.removed is gone"]


def test_the_command_line():
    compare(load(RECORD / "command_line.json"), command_line.offered())


@pytest.fixture(scope="module")
def printed():
    return output.offered()


def test_the_output_of_commands(printed):
    compare(load(RECORD / "output.json"), printed)


@pytest.fixture(scope="module")
def compiled():
    return messages.compiled(ROOT / "proto")


def test_messages_of_programs_of_nodes_and_in_data_directories(compiled):
    recorded = messages.binding(load(RECORD / "messages.json"), compiled)
    compare(recorded, messages.described(compiled))


def test_the_configuration():
    recorded = load(RECORD / "configuration.json")
    compare(recorded, configuration.described(Config.describe()))


@pytest.fixture(scope="module")
def exposed_metrics():
    return metrics.described(exposed())


@pytest.mark.broad
def test_the_metrics(exposed_metrics):
    compare(load(RECORD / "metrics.json"), exposed_metrics)


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    return server_process.offered(tmp_path_factory.mktemp("process"))


@pytest.mark.e2e
def test_the_process_of_a_node(process):
    compare(load(RECORD / "server_process.json"), process)


@pytest.fixture(scope="module")
def printed_on_a_cluster(tmp_path_factory):
    return cluster_output.offered(tmp_path_factory.mktemp("files"))


@pytest.mark.e2e
def test_the_output_of_commands_on_a_real_cluster(printed_on_a_cluster):
    compare(load(RECORD / "cluster_output.json"), printed_on_a_cluster)
