"""The wheel contains the manual, including every page and section that a message names."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from ostraka.cli.manual import Manual, NotInManual
from tests.repo import sources

REFERENCE = re.compile(r"`ostraka\s+docs\s+([a-z][\w#.-]*)`|(?<![\w/])(docs/[\w/-]+\.md(?:#[\w-]+)?)")
"""A command that shows a page, or the path of a page."""


@pytest.fixture(scope="module")
def shipped(tmp_path_factory: pytest.TempPathFactory) -> Manual:
    """The manual that consists of the files which the build selects for the wheel."""
    wheel = tmp_path_factory.mktemp("wheel")
    for file in WheelBuilder(str(sources.ROOT)).recurse_included_files():
        if file.distribution_path.endswith(".md"):
            target = wheel / file.distribution_path
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file.path, target)
    return Manual(wheel / "ostraka" / "_manual")


def broken_references(manual: Manual, path: Path) -> Iterator[str]:
    for command, page in REFERENCE.findall(path.read_text()):
        try:
            manual.look_up(command or page)
        except NotInManual as error:
            yield str(error)


def test_the_wheel_has_the_same_pages_as_a_checkout(shipped: Manual) -> None:
    assert shipped.pages.keys() == Manual().pages.keys() >= {"limits", "deploy", "changelog"}


def test_every_page_and_section_that_a_message_names_is_in_the_wheel(shipped: Manual) -> None:
    monitoring = [*sources.ROOT.glob("deploy/prometheus/*.yml"), *sources.ROOT.glob("deploy/grafana/*.json")]
    sources.check_each([*sources.python_files(*sources.SHIPPED), *monitoring], partial(broken_references, shipped))


def test_a_missing_page_or_section_is_reported(shipped: Manual, tmp_path: Path) -> None:
    source = tmp_path / "messages.py"
    source.write_text("`ostraka docs limits`, `ostraka docs\n  absent`, docs/gone.md, `ostraka docs tls#nothing`")
    assert [each.partition("'")[0] for each in broken_references(shipped, source)] == [
        "the manual has no page ",
        "the manual has no page ",
        "the page tls has no section ",
    ]
