"""Clients that are made from the environment or a URL."""

import pytest

import ostraka
from ostraka import aio

KINDS = pytest.mark.parametrize("kind", [ostraka.Client, aio.Client])


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OSTRAKA_ENDPOINTS", raising=False)
    monkeypatch.delenv("OSTRAKA_TIMEOUT", raising=False)


def settings_of(client: ostraka.Client | aio.Client) -> tuple[str, float]:
    """Return the client's endpoints and timeout."""
    asynchronous = client._inner if isinstance(client, ostraka.Client) else client
    return repr(client).partition(" of ")[2].rstrip(">"), asynchronous._core.timeout


@KINDS
def test_the_environment_names_the_cluster(kind: type[ostraka.Client], monkeypatch: pytest.MonkeyPatch) -> None:
    assert settings_of(kind.from_env()) == ("127.0.0.1:7401, 127.0.0.1:7402, 127.0.0.1:7403", 5.0)
    monkeypatch.setenv("OSTRAKA_ENDPOINTS", "db1, http://db2:7402/")
    monkeypatch.setenv("OSTRAKA_TIMEOUT", "500ms")
    assert settings_of(kind.from_env()) == ("db1:7401, db2:7402", 0.5)
    assert settings_of(kind.from_env(timeout=3)) == ("db1:7401, db2:7402", 3)


@pytest.mark.parametrize(("name", "value"), [("OSTRAKA_ENDPOINTS", "a:b"), ("OSTRAKA_TIMEOUT", "soon")])
def test_an_error_names_the_variable(name: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=f"{name}: '{value}'|{name}: endpoint '{value}'"):
        aio.Client.from_env()


@KINDS
def test_a_url_names_the_cluster(kind: type[ostraka.Client]) -> None:
    assert settings_of(kind.from_url("ostraka://a,b:7402/?timeout=2")) == ("a:7401, b:7402", 2.0)
    assert settings_of(kind.from_url("ostraka://[::1],b?timeout=1min", timeout=3)) == ("[::1]:7401, b:7401", 3)
    assert settings_of(kind.from_url("OSTRAKA://a")) == ("a:7401", 5.0)


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("redis://a:7401", "not of the form ostraka://host:port"),
        ("ostraka://me:secret@a:7401", "not of the form ostraka://host:port"),
        ("ostraka://a/0", "not of the form ostraka://host:port"),
        ("ostraka:///", "no endpoints given"),
        ("ostraka://a:x", "'a:x' is not of the form host:port"),
        ("ostraka://a?timeout=soon", "'soon' is not a valid duration"),
        ("ostraka://a?timeout=0", "must be positive"),
        ("ostraka://a?timeout=", "'' is not a valid duration"),
        ("ostraka://a?timout=2", "unknown option, 'timout'; the options are: timeout"),
    ],
)
def test_a_url_is_checked(url: str, says: str) -> None:
    with pytest.raises(ValueError, match=says) as caught:
        aio.Client.from_url(url)
    assert "secret" not in str(caught.value)
