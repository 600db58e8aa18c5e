"""`ostraka docs --search`."""

import json
import sys

import pytest

from ostraka.cli.commands import docs
from ostraka.cli.manual import Manual

PAGES = {
    "CHANGELOG.md": "# Changelog\n## Disk full\nFixed.",
    "docs/a.md": "# A\nA full backup needs a [disk](hidden.md).\n## Errors\nFirst.\nThe `disk` **full** error.",
    "docs/b.md": f"# B\nOnly a disk.\n## A full disk\n{'word ' * 50}needle(x*{' word' * 50}",
}


@pytest.fixture
def search(ostraka, tmp_path, monkeypatch):
    (tmp_path / "docs").mkdir()
    for name, text in PAGES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(docs, "Manual", lambda: Manual(tmp_path))
    return lambda *arguments: ostraka("docs", "--search", *arguments)


def test_sections_with_all_words_are_ranked_by_heading_and_phrase(search):
    matches = json.loads(search("DISK full?", "--json").out)["matches"]
    assert [each["section"] for each in matches] == ["b#a-full-disk", "a#errors", "a", "changelog#disk-full"]
    assert matches[1] == {"section": "a#errors", "title": "Errors", "excerpt": "The disk full error."}


def test_words_are_literal_and_a_long_line_is_shortened_around_them(search):
    (match,) = json.loads(search("needle(x*", "--json").out)["matches"]
    assert "word needle(x* word" in match["excerpt"]
    assert len(match["excerpt"]) < 120


@pytest.mark.parametrize(
    "forms",
    ["bounds bounded", "fence fencing fenced", "retry retries retried", "watches watching", "stops stopped"],
)
def test_each_form_of_a_word_finds_the_others(search, tmp_path, forms):
    (tmp_path / "docs" / "c.md").write_text("".join(f"# C\nFirst.\n{form}\n" for form in forms.split()))
    for form in forms.split():
        matches = json.loads(search(form, "--json").out)["matches"]
        assert [each["excerpt"] for each in matches] == forms.split()


def test_a_word_does_not_find_unrelated_words_with_the_same_letters(search, tmp_path):
    (tmp_path / "docs" / "c.md").write_text("# C\nleast not str read operate")
    assert {search(word).code for word in ("leases", "notes", "string", "ready", "rating")} == {1}


@pytest.mark.deep
@pytest.mark.parametrize(
    ("query", "section"),
    [
        ("bounded counter", "clients#keep-a-counter-within-bounds"),
        ("registering services", "service-discovery"),
        ("deregister", "service-discovery#deregister-an-instance"),
        ("deregistering", "service-discovery#deregister-an-instance"),
    ],
)
def test_a_search_in_the_words_of_a_user_finds_the_guide_first(ostraka, query, section):
    matches = json.loads(ostraka("docs", "--search", query, "--json").out)["matches"]
    assert matches[0]["section"].startswith(section)


def test_only_a_terminal_gets_a_shortened_list(search, monkeypatch):
    monkeypatch.setattr(docs, "TERMINAL_MATCHES", 2)
    assert len(search("disk").out.splitlines()) == 1 + 5
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert b"the best 2 of 5 matches" in search("disk").err


def test_no_match_and_bad_arguments_have_their_exit_codes(search):
    assert [search(*each).code for each in (["hidden"], [" "], ["disk", "full"])] == [1, 2, 2]


@pytest.mark.deep
def test_the_api_reference_is_searched_and_each_match_can_be_opened(ostraka):
    matches = json.loads(ostraka("docs", "--search", "delimiter", "--json").out)["matches"]
    sections = {each["section"] for each in matches}
    assert {"api-client#ostraka.Client.ls", "finding-keys#list-one-level"} <= sections
    for section in sections:
        assert b"delimiter" in ostraka("docs", section).out.lower()
