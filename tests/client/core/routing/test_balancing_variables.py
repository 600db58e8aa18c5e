"""The environment sets the zone and the balancing policy of `from_env` and of the command line."""

from typing import Any

import pytest

import ostraka
from ostraka import aio
from ostraka._core.state.base import core_of
from ostraka._core.state.core import ReadRouting
from ostraka_cli.app import run
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.session import Session
from ostraka_server.base.config import Config
from ostraka_server.base.config.settings import _variables, settings_of

VARIABLES = {"OSTRAKA_BALANCER": "least_loaded", "OSTRAKA_ZONE": "EU-1a", "OSTRAKA_STAY_IN_ZONE": "Yes"}
OPTIONS: dict[str, Any] = {"balancer": "least_loaded", "zone": "EU-1a", "stay_in_zone": True}


@pytest.fixture(autouse=True)
def variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in VARIABLES.items():
        monkeypatch.setenv(name, text)


def routing(**options: Any) -> ReadRouting:
    return core_of(aio.Client.from_env(**options)).options.reads


def options_of(*arguments: str) -> dict[str, Any]:
    """Return the options with which a command creates its client."""
    found: dict[str, Any] = {}

    def connect(endpoints: list[str], timeout: float, **options: Any) -> aio.Client:
        found.update(options)
        raise ValueError("this test has no cluster")

    assert run(arguments, Session(connect=connect)) == Exit.USAGE
    return found


def test_both_clients_and_the_commands_read_the_variables() -> None:
    with ostraka.Client.from_env() as client:
        assert core_of(client._inner).options.reads == routing() == ReadRouting(**OPTIONS)
    assert options_of("get", "key") == options_of("balance") == OPTIONS
    assert core_of(aio.Client()).options.reads == ReadRouting()


def test_arguments_override_even_invalid_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OSTRAKA_BALANCER", "fastest")
    assert routing(balancer="random", zone="") == ReadRouting("random")
    assert options_of("balance", "--balancer", "random", "--zone", "b") == OPTIONS | {"balancer": "random", "zone": "b"}


def test_empty_variables_keep_the_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in VARIABLES:
        monkeypatch.setenv(name, "")
    assert routing() == ReadRouting()
    assert options_of("balance") == {"balancer": "weighted", "zone": ""}


@pytest.mark.parametrize("text", ["least-loaded", "LEAST_LOADED", "LeastLoaded", " least loaded\r\n"])
def test_the_spellings_of_a_policy(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("OSTRAKA_BALANCER", text)
    assert routing().balancer == "least_loaded"


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("OSTRAKA_BALANCER", "fastest", "OSTRAKA_BALANCER: must be one of round_robin, random, weighted"),
        ("OSTRAKA_BALANCER", '"weighted"', "OSTRAKA_BALANCER: the quotes"),
        ("OSTRAKA_ZONE", '"eu"', "OSTRAKA_ZONE: the quotes"),
        ("OSTRAKA_ZONE", "", "also set OSTRAKA_ZONE"),
        ("OSTRAKA_STAY_IN_ZONE", "eu", "OSTRAKA_STAY_IN_ZONE: must be true or false"),
    ],
)
def test_an_error_names_its_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str, text: str, message: str
) -> None:
    monkeypatch.setenv(name, text)
    with pytest.raises(ValueError, match=message):
        routing()
    assert options_of("get", "key") == {}
    assert message in capsys.readouterr().err


def test_a_node_can_share_the_environment() -> None:
    assert _variables(VARIABLES, settings_of(Config)) == [("OSTRAKA_ZONE", "zone")]
