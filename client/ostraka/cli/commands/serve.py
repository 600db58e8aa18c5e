"""The `serve` command, which runs one node. Its options are the settings declared in `ostraka_server.config`."""

from __future__ import annotations

import os
from pathlib import Path

import click

from ostraka._shared.extras import unable_to_run_nodes
from ostraka.cli.exits import Exit
from ostraka.cli.parameters import PathType
from ostraka.cli.session import Failure
from ostraka_server.config import Config, ConfigError
from ostraka_server.config.settings import Setting


def _option(setting: Setting) -> click.Option:
    # Values are passed on as unparsed text, so that options, variables and the file are validated in one place.
    notes = f"[default: {setting.default_text}]" if not setting.required else "[required]"
    kind = "|".join(setting.choices) or setting.unit.upper() or "TEXT"
    return click.Option([setting.flag], metavar=kind, help=f"{setting.about.meaning} {notes}")


def _serve(config: Path | None, **flags: str | None) -> int:
    if problem := unable_to_run_nodes():
        raise Failure(problem, Exit.NOT_INSTALLED)
    texts = {setting.key: flags[setting.key.replace(".", "_")] for setting in Config.describe()}
    overrides = {key: text for key, text in texts.items() if text is not None}
    try:
        node = Config.from_sources(config, os.environ, overrides)
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    from ostraka_server.__main__ import run

    return run(node)


serve = click.Command(
    "serve",
    callback=_serve,
    params=[
        click.Option(
            ["--config"],
            type=PathType(path_type=Path),
            envvar="OSTRAKA_CONFIG",
            help="Configuration file in TOML format. [env: OSTRAKA_CONFIG]",
        ),
        *(_option(setting) for setting in Config.describe()),
    ],
    help="""Run one node of a cluster.

    The node runs in the foreground. SIGTERM or Ctrl-C stops it gracefully.

    Each setting can be given as an option, as an environment variable, or in the configuration file. Options override
    variables, and variables override the file. A variable's name is OSTRAKA_ followed by the option's name, such as
    OSTRAKA_DATA_DIR. In the file, an option such as --paxos-heartbeat-ms is the key heartbeat_ms in the section
    [paxos].

    \b
    Examples:
      ostraka serve --config /etc/ostraka/node.toml
      OSTRAKA_LOGGING_LEVEL=debug ostraka serve --config node.toml --listen-http 127.0.0.1:0
      ostraka serve --cluster solo --node n1 --data-dir ./n1 \\
        --members n1=127.0.0.1:7501/127.0.0.1:7401
    """,
)
