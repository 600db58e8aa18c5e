"""Generates the command reference in docs/reference/commands.md from the help texts of `ostraka`."""

import inspect
import re
from collections.abc import Iterator

import click

from ostraka_cli.app import COMMANDS
from ostraka_cli.app import ostraka as group
from scripts.documents import sentence_per_line, table

SETTINGS = "serve"
"""The command whose options are the node settings. They are documented in separate tables."""
HEAD = ("option", "meaning")
type Option = tuple[str, str]
"""The syntax of an option, and its help text."""


def commands() -> str:
    """Return the reference as Markdown, with one section for each command."""
    # Pass the group's settings, because click caches the help option that it creates for a command's first context.
    root = click.Context(group, info_name="ostraka", **group.context_settings)
    global_options: set[str | None] = {parameter.name for parameter in group.params}
    sections = [f"## Options of every command\n\n{table(HEAD, _options(root, set()))}"]
    described: dict[Option, str] = {}
    for name in COMMANDS:
        command = group.get_command(root, name)
        assert command is not None
        sections += _sections(click.Context(command, info_name=name, parent=root), global_options, described)
    return "\n\n".join(sections)


def _sections(context: click.Context, global_options: set[str | None], described: dict[Option, str]) -> Iterator[str]:
    """Yield the section of the context's command, followed by those of its subcommands."""
    command = context.command
    title = context.command_path.removeprefix("ostraka ")
    arguments = (piece for piece in command.collect_usage_pieces(context) if piece != command.options_metavar)
    usage = " ".join([context.command_path, *arguments])
    options = [] if title == SETTINGS else _options(context, global_options)
    parts = (f"{'#' * (2 + title.count(' '))} {title}", f"`{usage}`", *_paragraphs(command.help or "", usage))
    yield "\n\n".join(filter(None, (*parts, *_describe_once(options, title, described))))
    for name, subcommand in command.commands.items() if isinstance(command, click.Group) else ():
        yield from _sections(click.Context(subcommand, info_name=name, parent=context), global_options, described)


def _paragraphs(help_text: str, usage: str) -> Iterator[str]:
    """Yield the paragraphs of a help text as Markdown. Preformatted paragraphs become code blocks.

    Examples need no label, and are omitted if they only repeat `usage`, with or without --json.
    """
    for paragraph in re.split(r"\n\s*\n|\n(?=\x08\n)", inspect.cleandoc(help_text)):
        lines = [line.strip() for line in paragraph.split("\n")]
        if lines[0] != "\b":
            yield sentence_per_line(" ".join(lines))
            continue

        title, *block = paragraph.split("\n")[1:]
        indent = min((len(line) - len(line.lstrip()) for line in block), default=0)
        code = "```text\n" + "\n".join(line[indent:] for line in block) + "\n```"
        if title.strip() not in ("Example:", "Examples:"):
            yield f"{title.strip()}\n\n{code}"
        elif {line.strip() for line in block} - {usage, f"{usage} --json"}:
            yield code


def _options(context: click.Context, excluded: set[str | None]) -> list[Option]:
    rows = []
    for option in context.command.params:
        if not isinstance(option, click.Option) or option.hidden or option.name in excluded or option.name == "version":
            continue
        names = " / ".join(", ".join(group) for group in (option.opts, option.secondary_opts) if group)
        value = "" if option.is_flag else f" {option.make_metavar(context).removesuffix(' RANGE')}"
        default = f" Default: {option.default}." if option.show_default and option.default is not None else ""
        rows.append((f"`{names}{value}`", f"{option.help or ''}{default}"))
    return rows


def _describe_once(options: list[Option], title: str, described: dict[Option, str]) -> Iterator[str]:
    """Yield a table of the options that are new, and links to the commands that have described the others.

    `described` maps each option to the first command that has it. The new options are added to it.
    """
    by_command: dict[str, list[Option]] = {}
    for option in options:
        by_command.setdefault(described.setdefault(option, title), []).append(option)
    if new := by_command.pop(title, None):
        yield table(HEAD, new)
    for command, shared in by_command.items():
        names = ", ".join(re.sub(r" [^-].*", "`", syntax) for syntax, _ in shared)  # Without the names of values.
        yield f"Options shared with [{command}](#{command.replace(' ', '-')}): {names}."
