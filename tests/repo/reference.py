"""Reference tables in the documents that are generated from the code."""

from __future__ import annotations

from itertools import groupby

from ostraka.cli.exits import MEANINGS
from ostraka_server.config import Config
from ostraka_server.config.settings import Setting
from scripts.commands import commands
from scripts.documents import Block, table

UNITS = {"ms": {"h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}, "bytes": {"MiB": 1 << 20, "KiB": 1 << 10}}


def exits() -> str:
    """Render the exit codes of the command line."""
    return table(("exit code:", "meaning"), [(str(int(code)), meaning) for code, meaning in MEANINGS.items()])


def settings() -> str:
    """Render all settings, with one table for each section of the file."""
    parts = []
    for section, group in groupby(Config.describe(), lambda setting: setting.key.rpartition(".")[0]):
        parts.append(f"### `[{section}]`" if section else "### Top-level settings")
        rows = [(f"`{setting.key}`", _default(setting), setting.about.meaning) for setting in group]
        parts.append(table(("Setting", "Default", "Description"), rows))
    return "\n\n".join(parts)


def _default(setting: Setting) -> str:
    """Return the default as it could be written in a file, in the largest unit that divides it."""
    if setting.required or setting.default_text == "none":
        return setting.default_text
    if isinstance(setting.default, int) and setting.default:
        for unit, factor in UNITS.get(setting.unit, {}).items():
            if setting.default % factor == 0:
                return f"`{setting.default // factor}{unit}`"
    return f"`{setting.default_text}`"


BLOCKS = (
    Block("exits", "docs/command-line.md", exits),
    Block("settings", "docs/configuration.md", settings),
    Block("commands", "docs/commands.md", commands),
)
