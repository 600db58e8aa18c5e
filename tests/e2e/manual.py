"""Reads the code blocks of the manual, for the tests that run them."""

import re

from ostraka_cli.docs.manual import Manual


def blocks(page: str, language: str) -> list[str]:
    """Return the code blocks of a page that have this language."""
    return re.findall(rf"```{language}\n(.*?)```", Manual().pages[page].text(), flags=re.DOTALL)


def block_with(page: str, text: str) -> str:
    """Return the only plain block of a page that contains `text`."""
    (block,) = (block for block in blocks(page, "text") if text in block)
    return block
