"""Separates the options of `lock` and `elect` from the command that they run."""

from __future__ import annotations

import click


class WrappingCommand(click.Command):
    """A command whose last argument is another command line.

    Its own options may appear anywhere before that command line, which starts after `--` or at the first word that
    follows the other arguments.
    """

    allow_interspersed_args = False
    ignore_unknown_options = True  # A name or a value may start with a dash.

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        parameters = self.get_params(ctx)
        known = {name: each for each in parameters if isinstance(each, click.Option) for name in each.opts}
        leading = sum(isinstance(each, click.Argument) for each in parameters) - 1
        options: list[str] = []
        arguments: list[str] = []
        rest = list(args)
        while rest and rest[0] != "--":
            name, equals, _ = rest[0].partition("=")
            if name in known and (name.startswith("--") or len(arguments) in (0, leading)):
                length = 1 if equals or known[name].is_flag else 2
                if len(rest) < length and not ctx.resilient_parsing:
                    ctx.fail(f"Option {name!r} requires an argument.")
                options += rest[:length]
                del rest[:length]
            elif len(arguments) < leading:
                arguments.append(rest.pop(0))
            else:
                break
        if rest and rest[0] != "--" and not ctx.resilient_parsing:
            # Reject a mistyped option now. Otherwise it would fail as a command, and only after the wait for the lock.
            for word in (*(arguments if "--" in rest else ()), rest[0]):
                if word.startswith("-"):
                    ctx.fail(f"No such option: {word}. If it is not an option, put -- directly before COMMAND.")
        return super().parse_args(ctx, [*options, *arguments, *rest])
