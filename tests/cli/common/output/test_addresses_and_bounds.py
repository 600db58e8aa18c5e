"""No help text shows None as a bound, and no table breaks an address."""

import re

import click
import pytest

from ostraka_cli.app import ostraka
from ostraka_cli.common.output.table import Column, fitted


def contexts(command, parent=None):
    # click caches a command's help option, so a context without its settings would remove `-h` for later tests.
    settings = {**command.context_settings, "terminal_width": 10_000}
    yield (context := click.Context(command, parent=parent, info_name=command.name, **settings))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from contexts(command.get_command(context, name), context)


@pytest.mark.deep
def test_no_help_text_shows_none_as_a_bound_or_default():
    texts = {context.command_path: context.get_help() for context in contexts(ostraka)}
    assert any("--ttl" in text and "x>=0" in text for text in texts.values())
    assert [path for path, text in texts.items() if re.search(r"([<>=]|default: )None|None[<>]", text)] == []


@pytest.mark.parametrize("width", [60, 80, 100])
@pytest.mark.parametrize("address", ["ostraka-0.ostraka.production.svc.cluster.local:7401", "[2001:db8::17:1]:7401"])
def test_an_address_stays_whole_in_columns_whose_words_may_be_broken(address, width):
    cells = ["k" * 200, address, f"cannot reach {address}: connection refused", "v" * 200]
    text = "\n".join(fitted([Column(["HEAD", cell], breakable=True) for cell in cells], width))
    assert text.count(address) == 2
    assert max(map(len, text.splitlines())) <= width


def test_a_key_that_only_ends_like_an_address_still_fits_the_terminal():
    text = "\n".join(fitted([Column(["KEY", "k" * 200 + ":17"], breakable=True)], 80))
    assert max(map(len, text.splitlines())) <= 80
