"""The generated blocks in the documents match the code and the stored results. `--rewrite` updates them."""

import pytest

from scripts import api_reference, report
from scripts.documents import ROOT, Block, sentence_per_line
from tests.repo import metrics_reference, reference

BLOCKS = (*reference.BLOCKS, *report.BLOCKS)


@pytest.mark.parametrize("block", BLOCKS, ids=lambda block: block.name)
def test_a_block_is_up_to_date(block: Block, request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--rewrite"):
        block.write()
    text = (ROOT / block.document).read_text()
    assert block.put_into(text) == text, "run this test with --rewrite"


@pytest.mark.broad
def test_the_api_reference_is_up_to_date(request: pytest.FixtureRequest) -> None:
    for block in api_reference.blocks():
        test_a_block_is_up_to_date(block, request)


@pytest.mark.broad
def test_the_metrics_reference_is_up_to_date(request: pytest.FixtureRequest) -> None:
    for block in metrics_reference.BLOCKS:
        test_a_block_is_up_to_date(block, request)


def test_generated_prose_has_one_sentence_per_line() -> None:
    code = "\n\n```py\na  # One. Two.\nb\n```"
    assert sentence_per_line("- One\n    `a. B`. Two." + code) == "- One `a. B`.\n  Two." + code


def test_a_block_replaces_the_text_between_its_markers() -> None:
    text = "a\n<!-- bugs: generated -->\nold\n<!-- bugs: end -->\nb"
    assert Block("bugs", "page.md", lambda: "new").put_into(text) == text.replace("old", "new")
    with pytest.raises(ValueError, match=r"page\.md has no block other"):
        Block("other", "page.md", lambda: "new").put_into(text)
