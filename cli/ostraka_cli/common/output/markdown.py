"""Shows Markdown on a terminal. This module imports rich, which is slow, so import it only when it is needed."""

import re
import shutil
import sys
from typing import ClassVar, Final

import click
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import CodeBlock, Markdown, MarkdownElement, TableElement
from rich.syntax import Syntax
from rich.table import Table

from ostraka_cli.common.output.console import write_text

WIDTH_MAX: Final = 120
"""Longer lines of prose are hard to read."""

_PADDING: Final = re.compile(r" +$", re.MULTILINE)


class _FoldedTable(TableElement):
    """A table that wraps a long word, such as the name of a setting. By default, rich would cut it off."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for part in super().__rich_console__(console, options):
            if isinstance(part, Table):
                for column in part.columns:
                    column.overflow = "fold"
            yield part


class _UnwrappedCode(CodeBlock):
    """A code block that leaves long lines to the terminal, so that a copied command has no added line breaks."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        code = str(self.text).rstrip()
        highlighted = Syntax(code, self.lexer_name, theme=self.theme).highlight(code)
        yield from highlighted.render(console)


class _Page(Markdown):
    elements: ClassVar[dict[str, type[MarkdownElement]]] = {
        **Markdown.elements,
        "table_open": _FoldedTable,
        "fence": _UnwrappedCode,
    }


def show(markdown: str) -> None:
    """Render Markdown on standard output, which is a terminal. Use the user's pager unless it fits on the screen."""
    size = shutil.get_terminal_size()
    console = Console(file=sys.stdout, width=min(size.columns, WIDTH_MAX), height=size.lines)

    # A link shows its target, which the reader can pass to `ostraka docs`. The theme uses the terminal's own colors.
    with console.capture() as captured:
        console.print(_Page(markdown, code_theme="ansi_dark", hyperlinks=False), crop=False)
    text = _PADDING.sub("", captured.get())

    if text.count("\n") < size.lines:
        write_text(text)
    else:
        click.echo_via_pager(text.encode(console.encoding, "backslashreplace").decode(console.encoding).rstrip())
