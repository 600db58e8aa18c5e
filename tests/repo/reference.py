"""Reference tables in the documents that are generated from the code."""

import inspect
import re
from itertools import groupby

from ostraka import aio
from ostraka.errors import TABLE, AnswerLost, OutcomeUnknown
from ostraka.v1.common_pb2 import Reason
from ostraka_cli.common.exits import MEANINGS
from ostraka_server.base.config import Config
from ostraka_server.base.config.settings import Setting
from scripts.commands import commands
from scripts.documents import Block, table
from tests.repo import api_reference

UNITS = {"ms": {"h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1}, "bytes": {"MiB": 1 << 20, "KiB": 1 << 10}}
COMMON_RULES = re.compile(
    r" Port 0 selects a free port\.| Required if \w+ is 0\.0\.0\.0 or \[::]\.| Write \S+ or, in the file, a list\."
)
"""The sentences that the help repeats for several settings, and that docs/reference/configuration.md states once."""


def exits() -> str:
    """Render the exit codes of the command line."""
    return table(("exit code:", "meaning"), [(str(int(code)), meaning) for code, meaning in MEANINGS.items()])


def reasons() -> str:
    """Render the exceptions that the SDK raises for each error of a server."""
    rows = []
    for reason, status, kind in TABLE:
        unknown = kind if kind.refusal or kind is AnswerLost else OutcomeUnknown
        name = Reason.Name(reason) if reason else ""
        rows.append((name, status.name if status else "", f"`{kind.__name__}`", f"`{unknown.__name__}`"))
    return table(("Reason", "gRPC status", "Exception", "Exception if a write may have been applied"), rows)


def is_limit(setting: Setting) -> bool:
    """Whether a request can exceed the setting. limits.md lists these, and configuration.md the others."""
    return setting.key.startswith("limits.") and setting.key != "limits.bite_rows"


def settings() -> str:
    """Render the settings, with one table for each section of the file."""
    parts = []
    for section, group in groupby(Config.describe(), lambda setting: setting.key.rpartition(".")[0]):
        parts.append(f"### `[{section}]`" if section else "### Top-level settings")
        if section == "limits":
            parts.append("[Limits](limits.md#settings) lists the other settings of this section.")
        rows = [(f"`{each.key}`", _default(each), _meaning(each)) for each in group if not is_limit(each)]
        parts.append(table(("Setting", "Default", "Description"), rows))
    return "\n\n".join(parts)


def _meaning(setting: Setting) -> str:
    return COMMON_RULES.sub("", setting.about.meaning)


def _default(setting: Setting) -> str:
    """Return the default as it could be written in a file, in the largest unit that divides it."""
    if setting.required or setting.default_text == "none":
        return setting.default_text
    if isinstance(setting.default, int) and setting.default:
        for unit, factor in UNITS.get(setting.unit, {}).items():
            if setting.default % factor == 0:
                return f"`{setting.default // factor}{unit}`"
    return f"`{setting.default_text}`"


def asyncio_classes() -> str:
    """Render the asyncio classes, each with a link to its description and the methods that are not awaited."""
    pages = dict(api_reference.described_objects())
    rows = []
    for name, cls in api_reference.exported(aio).items():
        if not inspect.isclass(cls):
            continue
        described = api_reference.described_as(f"ostraka.aio.{name}")
        methods = [each for each in api_reference.members(cls) if callable(getattr(cls, each))]
        plain = [f"`{each}`" for each in methods if not inspect.iscoroutinefunction(getattr(cls, each))]
        anchor = described.replace(".", "").lower()
        rows.append((f"[`aio.{name}`]({pages[described]}#{anchor})", ", ".join(plain) or "None"))
    return table(("Class", "Methods that are not coroutines"), rows)


BLOCKS = (
    Block("asyncio", "docs/reference/api-asyncio.md", asyncio_classes),
    Block("reasons", "docs/reference/errors.md", reasons),
    Block("exits", "docs/develop/command-line.md", exits),
    Block("settings", "docs/reference/configuration.md", settings),
    Block("commands", "docs/reference/commands.md", commands),
)
