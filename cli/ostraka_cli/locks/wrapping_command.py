"""Parses the arguments of a command that runs another command, such as `ostraka lock`."""

from collections.abc import Sequence

import click


class WrappingCommand(click.Command):
    """A command whose last argument is another command line.

    Its own options may appear anywhere before that command line, which starts after `--` or at the first word that
    follows the other arguments.

    For example, `ostraka lock backup --ttl 30 tar -c .` is parsed as `ostraka lock --ttl 30 backup tar -c .`, in which
    `-c` belongs to `tar`.
    """

    allow_interspersed_args = False
    ignore_unknown_options = True  # A name or a value may start with a dash.

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move the command's own options in front of its arguments, where click's parser expects them."""
        parameters = self.get_params(ctx)
        known = {name: option for option in parameters if isinstance(option, click.Option) for name in option.opts}
        declared = [parameter for parameter in parameters if isinstance(parameter, click.Argument)]
        own_argument_count = len(declared) - 1  # The last argument is the wrapped command line.

        options: list[str] = []
        arguments: list[str] = []
        rest = list(args)
        while rest and rest[0] != "--":
            name, equals, _ = rest[0].partition("=")
            # Between two arguments, a short option such as -h is a value.
            is_between_arguments = 0 < len(arguments) < own_argument_count
            if name in known and (name.startswith("--") or not is_between_arguments):
                word_count = 1 if equals or known[name].is_flag else 2
                if len(rest) < word_count and not ctx.resilient_parsing:
                    ctx.fail(f"Option {name!r} requires an argument.")
                options += rest[:word_count]
                del rest[:word_count]
            elif len(arguments) < own_argument_count:
                arguments.append(rest.pop(0))
            else:
                break

        if rest and rest[0] != "--" and not ctx.resilient_parsing:
            _reject_unknown_options(ctx, arguments, rest)
        return super().parse_args(ctx, [*options, *arguments, *rest])


def _reject_unknown_options(context: click.Context, arguments: Sequence[str], command: Sequence[str]) -> None:
    """Reject a mistyped option. Otherwise it would fail as a command, and only after the wait for the lock."""
    # If words precede the separator, a mistyped option may also have taken the place of an argument such as NAME.
    suspects = [*arguments, command[0]] if "--" in command else [command[0]]
    for word in suspects:
        if word.startswith("-"):
            context.fail(f"No such option: {word}. If it is not an option, put -- directly before COMMAND.")


def strip_separator(context: click.Context, parameter: click.Parameter, command: Sequence[str]) -> Sequence[str]:
    """Remove the `--` before the wrapped command line. Use this as the callback of that argument."""
    if command[:1] != ("--",):
        return command
    if not command[1:]:
        raise click.BadParameter("a command must follow --, as in: ostraka lock backup -- ./backup.sh")
    return command[1:]
