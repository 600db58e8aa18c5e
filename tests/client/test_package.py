"""`import ostraka` is cheap, and provides every name that it exports."""

import subprocess
import sys
from graphlib import TopologicalSorter

import grimp
import pytest

import ostraka


@pytest.mark.deep
@pytest.mark.parametrize("name", ostraka.__all__)
def test_every_exported_name_exists(name: str) -> None:
    assert getattr(ostraka, name) is not None
    assert name in dir(ostraka)


def test_every_exception_is_exported() -> None:
    named = {value for name in ostraka.__all__ if isinstance(value := getattr(ostraka, name), type)}
    kinds = [ostraka.OstrakaError]
    for kind in kinds:
        is_variant = kind.__bases__[0] in kinds and kind.__name__ == kind.__bases__[0].__name__
        assert kind in named or is_variant  # A private variant or combination appears under a public name.
        kinds += kind.__subclasses__()


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Klient'"):
        _ = ostraka.Klient


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("statement", "absent"),
    [
        ("import ostraka", ["grpc", "google.protobuf", "asyncio", "ostraka.errors"]),
        ("import ostraka.v1.kv_pb2", ["grpc", "ostraka.aio"]),
        ("import ostraka.aio", ["grpc", "ostraka._blocking.client"]),
        ("from ostraka import Client", ["grpc", "pydantic"]),
        ("import ostraka; ostraka.Client().typed(str, codec=(str.encode, bytes.decode))", ["pydantic"]),
    ],
)
def test_an_import_loads_no_more_than_it_needs(statement: str, absent: list[str]) -> None:
    program = f"{statement}; import sys; print([name for name in {absent} if name in sys.modules])"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


@pytest.mark.deep
def test_there_is_no_import_cycle_even_for_type_checking_or_inside_functions() -> None:
    graph = grimp.build_graph("ostraka", cache_dir=None)
    # The package itself exports its modules' names lazily. The command line has its own contracts.
    modules = {each for each in graph.modules if each != "ostraka" and not each.startswith("ostraka_cli")}
    imports = {each: graph.find_modules_directly_imported_by(each) & modules for each in modules}
    order = list(TopologicalSorter(imports).static_order())  # This raises CycleError, which lists the cycle.
    assert order.index("ostraka._protocol.values") < order.index("ostraka.txn") < order.index("ostraka.aio")


@pytest.mark.deep
def test_the_package_can_be_run_as_the_command() -> None:
    result = subprocess.run([sys.executable, "-m", "ostraka", "--version"], capture_output=True, text=True, check=True)
    assert ostraka.__version__ in result.stdout
