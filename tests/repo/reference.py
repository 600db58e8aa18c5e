"""Tables of the documents that follow from the code."""

from __future__ import annotations

from ostraka.cli.exits import MEANINGS
from ostraka_server.config import Config
from scripts.commands import commands
from scripts.documents import Block
from scripts.tables import table


def exits() -> str:
    """The exit codes of the command line."""
    return table(("exit code:", "meaning"), [(str(int(code)), meaning) for code, meaning in MEANINGS.items()])


def settings() -> str:
    """Render the reference of all settings."""
    rows = [
        (f"`{setting.key}`", f"`{setting.default_text}`" if not setting.required else "required", setting.about.meaning)
        for setting in Config.describe()
    ]
    return table(("setting", "default", "meaning"), rows)


BLOCKS = (
    Block("exits", "docs/clients.md", exits),
    Block("settings", "docs/operations.md", settings),
    Block("commands", "docs/commands.md", commands),
)
