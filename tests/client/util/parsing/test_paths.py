"""Parsing paths: shell expansions, and directories that hold data under the unexpanded name."""

from pathlib import Path

import pytest

from ostraka._util.parsing.paths import literal_reason, path


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.parametrize("text", ["/var/lib/ostraka", "data", "/data/~old", "a 'b' c", "/data/5$"])
def test_a_plain_path_is_unchanged(text: str) -> None:
    assert path(text, "identity.json") == Path(text)
    assert literal_reason(path(text)) is None


@pytest.mark.parametrize(
    ("text", "expected"), [("~", "."), ("~/data", "data"), (" ~/data\r", "data"), ("~/a b/c", "a b/c")]
)
def test_a_tilde_expands_to_the_home_directory(home: Path, text: str, expected: str) -> None:
    assert path(text, "identity.json") == home / expected


def test_a_directory_named_tilde_can_be_specified(tmp_path: Path) -> None:
    assert path("./~/data", "identity.json") == tmp_path / "~" / "data"


def test_surrounding_whitespace_and_a_file_scheme_are_removed() -> None:
    assert path("/data\r\n", "identity.json") == path("file:///data", "identity.json") == Path("/data")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('"/data"', 'the quotes in "/data" are part of the value: remove them'),
        ("'~/data'", "remove them"),
        ("“/data”", "remove them"),
        ("$HOME/data", "$HOME is not expanded here: write the full path"),
        ("/data/${NODE}", "${NODE} is not expanded here"),
        ("~nobody-of-this-name/data", "cannot find that user's home directory"),
    ],
)
def test_quotes_and_unexpanded_variables_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        path(text, "identity.json")
    assert message in str(caught.value)


def test_a_directory_may_have_a_dollar_in_its_name(tmp_path: Path) -> None:
    (tmp_path / "$bin").mkdir()
    assert path(f"{tmp_path}/$bin/data", "identity.json") == tmp_path / "$bin" / "data"


@pytest.mark.parametrize("text", ["~/data", '"data"', "$HOME/data", "data "])
def test_the_literal_path_is_used_if_it_holds_data(text: str) -> None:
    literal = Path(text)
    literal.mkdir(parents=True)
    if text == "~/data":
        assert path(text, "identity.json") != literal, "an empty directory is not data"
    (literal / "identity.json").touch()
    assert path(text, "identity.json") == literal
    assert literal_reason(literal) is not None
