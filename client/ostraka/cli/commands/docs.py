"""The `docs` command, which shows the manual."""

from __future__ import annotations

import sys

import click

from ostraka.cli.exits import Exit
from ostraka.cli.manual import Manual, NotInManual
from ostraka.cli.output.console import write, write_json
from ostraka.cli.output.printer import Note, Table
from ostraka.cli.session import Failure, Session, pass_session


def _complete(context: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    try:
        return [name for name in Manual().pages if name.startswith(typed)]
    except NotInManual:
        return []


@click.command()
@click.argument("page", required=False, shell_complete=_complete)
@pass_session
def docs(session: Session, page: str | None) -> None:
    """Show a page of the manual, or list its pages.

    PAGE is a name such as `limits`, or the target of a link such as `limits.md` or `docs/limits.md`. Append `#` and an
    anchor to show only that section. The manual is part of the installation, so this needs no cluster and no network.

    A terminal shows the formatted page, in the pager that the variable PAGER names. A pipe or a file receives Markdown.

    \b
    Examples:
      ostraka docs
      ostraka docs getting-started
      ostraka docs changelog
      ostraka docs api-client#ostraka.Client.put
      ostraka docs runbook#OstrakaNoQuorum
      ostraka docs limits | grep -i watch
    """
    try:
        manual = Manual()
        if page is None:
            _list_pages(session, manual)
        else:
            _show_page(session, manual, page)
    except NotInManual as error:
        raise Failure(str(error), Exit.USAGE) from None


def _list_pages(session: Session, manual: Manual) -> None:
    titles = {name: page.title() for name, page in manual.pages.items()}
    document = {"pages": [{"page": name, "title": title} for name, title in titles.items()]}
    hint = Note("Run `ostraka docs PAGE` to read a page. `ostraka docs readme` lists them by topic.")
    session.print(document, [Table(("PAGE", "TITLE"), titles.items(), breakable=("TITLE",)), hint])


def _show_page(session: Session, manual: Manual, reference: str) -> None:
    page, text = manual.look_up(reference)
    if session.json:
        write_json({"page": page.name, "title": page.title(), "text": text})
    elif sys.stdout.isatty():
        from ostraka.cli.output.markdown import show

        show(text.replace("](#", f"]({page.name}#"))  # A link within the page gets a target that this command accepts.
    else:
        write(text.encode())
