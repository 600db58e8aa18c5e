"""Paths: what shells would have expanded, and directories that hold data under the literal name."""

from __future__ import annotations

from pathlib import Path

import pytest

from ostraka.parsing.paths import literal_reason, path


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.parametrize("text", ["/var/lib/ostraka", "data", "/data/~old", "a 'b' c", "/data/5$"])
def test_a_plain_path_stays_as_it_is(text: str) -> None:
    assert path(text, "identity.json") == Path(text)
    assert literal_reason(path(text)) is None


@pytest.mark.parametrize(
    ("text", "meant"), [("~", "."), ("~/data", "data"), (" ~/data\r", "data"), ("~/a b/c", "a b/c")]
)
def test_the_home_directory_is_put_in(home: Path, text: str, meant: str) -> None:
    assert path(text, "identity.json") == home / meant


def test_a_directory_of_that_very_name_can_be_written(tmp_path: Path) -> None:
    assert path("./~/data", "identity.json") == tmp_path / "~" / "data"


def test_blanks_around_it_and_a_scheme_are_left_out() -> None:
    assert path("/data\r\n", "identity.json") == path("file:///data", "identity.json") == Path("/data")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('"/data"', 'the quotes in "/data" are part of the value: remove them'),
        ("'~/data'", "remove them"),
        ("“/data”", "remove them"),
        ("$HOME/data", "$HOME is not expanded here: write the full path"),
        ("/data/${NODE}", "${NODE} is not expanded here"),
        ("~nobody-of-this-name/data", "cannot find that user's home directory"),
    ],
)
def test_what_would_name_a_directory_that_nobody_means_is_refused(text: str, says: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        path(text, "identity.json")
    assert says in str(caught.value)


def test_a_directory_may_have_a_dollar_in_its_name(tmp_path: Path) -> None:
    (tmp_path / "$bin").mkdir()
    assert path(f"{tmp_path}/$bin/data", "identity.json") == tmp_path / "$bin" / "data"


@pytest.mark.parametrize("text", ["~/data", '"data"', "$HOME/data", "data "])
def test_a_literal_path_is_meant_where_it_holds_data(text: str) -> None:
    literal = Path(text)
    literal.mkdir(parents=True)
    if text == "~/data":
        assert path(text, "identity.json") != literal, "an empty directory is not data"
    (literal / "identity.json").touch()
    assert path(text, "identity.json") == literal
    assert literal_reason(literal) is not None
