"""What earlier releases offered to programs is still there and means the same. `records/` has a folder for each."""

from pathlib import Path
from typing import get_type_hints

import pytest

import ostraka
from ostraka import aio
from ostraka_server.api.grpc.builtin.server import REQUESTS_PER_CONNECTION
from ostraka_server.config import Config, Limits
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
from tests.node.exposed_metrics import exposed
from tests.repo.sources import ROOT
from tests.tiers import quick_and_deep

RECORDS = sorted((Path(__file__).parent / "records").iterdir())

_LEAST_MEMORY = Limits(memory_bytes=1)
DERIVED_LIMITS = {
    "limits.connections_max": _LEAST_MEMORY.connections_allowed,
    "limits.rpcs_max": min(_LEAST_MEMORY.requests_allowed, _LEAST_MEMORY.long_rpcs_allowed),
    "limits.streams_max": _LEAST_MEMORY.exchange_streams_allowed,
    "limits.streams_per_connection_max": REQUESTS_PER_CONNECTION,
}
"""The lowest effective value of each limit whose default is 0 since 0.4. Raising a limit breaks no program."""

RAISED_LIMITS = {"etcd.response_bytes_max": 1 << 30}
"""The limits whose default has been raised since a release."""

BLOCKING_RESULTS = {
    "range": "Rows",
    "rwlock": "ReadWriteLock",
    **{
        name: name.title()
        for name in ("barrier", "cache", "election", "lease", "lock", "queue", "semaphore", "transaction", "watch")
    },
}
MISRECORDED = ["ostraka.Client(balancer)", *(f"ostraka.Client.{method}()" for method in BLOCKING_RESULTS)]
"""Up to 0.5, these annotations were borrowed from the asyncio client, so the records do not name the actual types."""


@pytest.fixture(params=RECORDS, ids=lambda folder: folder.name)
def record(request):
    return request.param


def recorded_in(name):
    """Run a test once for each release whose record has the file `name`."""
    files = [folder / name for folder in RECORDS if (folder / name).exists()]
    return pytest.mark.parametrize("file", files, ids=lambda file: file.parent.name)


def compare(recorded: Offer, offered: Offer) -> None:
    lines = broken(recorded, offered)
    assert not lines, "\n".join(["programs that rely on this break:", *lines])


@pytest.mark.broad
@pytest.mark.parametrize("record", quick_and_deep(RECORDS[-1:], RECORDS[:-1]), ids=lambda folder: folder.name)
def test_the_sdk(record):
    recorded = load(record / "sdk.json")
    offered = sdk.offered(sdk.names_of(recorded))
    corrected = {thing: as_recorded(thing, recorded, offered) for thing in MISRECORDED if thing in recorded}
    compare(recorded, {**offered, **corrected})


def as_recorded(thing, recorded, offered):
    """Return what is offered for a misrecorded thing, with the types of the record. The next test checks the types."""
    types = {name: value for name, value in recorded[thing].items() if name in ("gives", "takes", "operators")}
    return {**offered[thing], **types}


def test_the_types_that_were_misrecorded():
    assert get_type_hints(ostraka.Client.__init__)["balancer"] == aio.Balancer
    for method, result in BLOCKING_RESULTS.items():
        assert get_type_hints(getattr(ostraka.Client, method))["return"] is getattr(ostraka, result)


@recorded_in("modules.json")
def test_the_module_paths(file):
    recorded = load(file)
    compare(recorded, modules.offered(recorded))


def test_a_new_record_has_the_paths_of_the_reference_and_of_pickles_but_no_internal_ones():
    paths = set(modules.public_paths())
    assert {"ostraka.backup", "ostraka.backup.reader", "ostraka.integrations.celery", "ostraka.v1.kv_pb2"} <= paths
    assert ostraka.JobInfo.__module__ in paths
    assert not [path for path in paths if path.startswith(("ostraka.cli", "ostraka.transport"))]


def test_a_module_path_that_no_longer_exists_is_reported():
    recorded = {"ostraka.aio": {}, "ostraka.removed": {}}
    assert broken(recorded, modules.offered(recorded)) == ["ostraka.removed is gone"]


def test_the_command_line(record):
    compare(load(record / "command_line.json"), command_line.offered())


@pytest.fixture(scope="module")
def printed():
    return output.offered()


def test_the_output_of_commands(record, printed):
    compare(load(record / "output.json"), printed)


@pytest.fixture(scope="module")
def compiled():
    return messages.compiled(ROOT / "proto")


def test_messages_of_programs_of_nodes_and_in_data_directories(record, compiled):
    recorded = messages.binding(load(record / "messages.json"), compiled)
    compare(recorded, messages.described(compiled))


def test_the_configuration(record):
    recorded = load(record / "configuration.json")
    derived = {key: {**recorded[key], "default": "0"} for key in DERIVED_LIMITS}
    raised = {
        key: {**recorded[key], "default": str(max(default, int(recorded[key]["default"])))}
        for key, default in RAISED_LIMITS.items()
        if key in recorded
    }
    compare({**recorded, **derived, **raised}, configuration.described(Config.describe()))


def test_derived_limits_are_never_below_their_earlier_defaults(record):
    recorded = load(record / "configuration.json")
    assert [key for key, lowest in DERIVED_LIMITS.items() if lowest < int(recorded[key]["default"])] == []


@pytest.fixture(scope="module")
def exposed_metrics():
    return metrics.described(exposed())


@pytest.mark.broad
def test_the_metrics(record, exposed_metrics):
    compare(load(record / "metrics.json"), exposed_metrics)


@pytest.fixture(scope="module")
def process(tmp_path_factory):
    return server_process.offered(tmp_path_factory.mktemp("process"))


@pytest.mark.e2e
def test_the_process_of_a_node(record, process):
    compare(load(record / "server_process.json"), process)


@pytest.fixture(scope="module")
def printed_on_a_cluster(tmp_path_factory):
    return cluster_output.offered(tmp_path_factory.mktemp("files"))


@pytest.mark.e2e
@recorded_in("cluster_output.json")
def test_the_output_of_commands_on_a_real_cluster(file, printed_on_a_cluster):
    compare(load(file), printed_on_a_cluster)
