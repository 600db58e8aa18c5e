"""The `version` and `completion` commands."""

import click
lazy from click.shell_completion import get_completion_class

from ostraka_cli.common.output.console import write
from ostraka_cli.common.session import Session, pass_session
lazy import ostraka


@click.command()
@pass_session
def version(session: Session) -> None:
    """Print the version of the command-line tool.

    To see the version of each node, run `ostraka status`.

    \b
    Example:
      ostraka version
    """
    session.print({"version": ostraka.__version__}, f"ostraka {ostraka.__version__}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the tab-completion script for SHELL.

    \b
    Examples:
      eval "$(ostraka completion bash)"              # in ~/.bashrc
      eval "$(ostraka completion zsh)"               # in ~/.zshrc
      ostraka completion fish > ~/.config/fish/completions/ostraka.fish
    """
    root = click.get_current_context().find_root()
    script = get_completion_class(shell)
    assert script is not None
    write(script(root.command, {}, "ostraka", "_OSTRAKA_COMPLETE").source().encode() + b"\n")
