"""The `serve` command, which runs one node. Its options are the settings declared in `ostraka_server.base.config`."""

import os
from functools import partial
from pathlib import Path
lazy import logging

import click

from ostraka._util.extras import unable_to_run_nodes
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.console import note, printable, warn
from ostraka_cli.common.parameters import PathType
from ostraka_cli.common.session import Failure
from ostraka_server.base.config import Config, ConfigError
from ostraka_server.base.config.settings import REMOVED, Setting, flag_of
lazy from ostraka_server.__main__ import run
lazy from ostraka_server.node import preflight
lazy from ostraka_server.node.rechecks import ConfigFile


def _option(setting: Setting) -> click.Option:
    # Values are passed on as unparsed text, so that options, variables and the file are validated in one place.
    notes = f"[default: {setting.default_text}]" if not setting.required else "[required]"
    kind = "|".join(setting.choices) or setting.unit.upper() or "TEXT"
    about = setting.about
    return click.Option([setting.flag], metavar=kind, help=f"{about.meaning} {notes}", hidden=about.is_internal)


def _serve(config: Path | None, check: bool, **flags: str | None) -> int:
    problem = unable_to_run_nodes()
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)

    keys = [*(setting.key for setting in Config.describe()), *REMOVED]
    texts = {key: flags[key.replace(".", "_")] for key in keys}
    overrides = {key: text for key, text in texts.items() if text is not None}
    load = partial(Config.from_sources, config, os.environ, overrides)
    try:
        node = load()
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    if check:
        return _check(node)
    return run(node, None if config is None else ConfigFile(config, load))


def _check(config: Config) -> int:
    logging.getLogger("ostraka").addHandler(logging.NullHandler())  # The result repeats what the checks would log.
    errors, warnings = preflight.check(config)
    for warning in warnings:
        warn(warning)
    for error in errors:
        note(f"ostraka: {printable(error)}")
    if errors:
        return Exit.REFUSED

    click.echo(f"The configuration of node {config.node} of cluster {config.cluster} is valid.")
    return Exit.OK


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
        click.Option(["--check"], is_flag=True, help="Validate the configuration and its files, and do not start."),
        *(_option(setting) for setting in Config.describe()),
        *(click.Option([flag_of(key)], help=edit, hidden=True) for key, edit in REMOVED.items()),
    ],
    help="""Run one node of a cluster.

    The node runs in the foreground. SIGTERM or Ctrl-C stops it gracefully.

    Each setting can be given as an option, as an environment variable, or in the configuration file. Options override
    variables, and variables override the file. A variable's name is OSTRAKA_ followed by the option's name, such as
    OSTRAKA_DATA_DIR. In the file, an option such as --paxos-heartbeat-ms is the key heartbeat_ms in the section
    [paxos]. Settings that tune the implementation are not listed here: see `ostraka docs configuration`.

    With --check, the command validates the settings, the certificates, the data directory and the listen addresses, and
    exits. It changes nothing and opens no port, so the node may be running. Run it as the node's user. The exit code is
    0 if there are at most warnings, 2 for an invalid setting, and 4 for any other error.

    \b
    Examples:
      ostraka serve --config /etc/ostraka/node.toml
      ostraka serve --config /etc/ostraka/node.toml --check
      OSTRAKA_LOGGING_LEVEL=debug ostraka serve --config node.toml --listen-http 127.0.0.1:0
      ostraka serve --cluster solo --node n1 --data-dir ./n1 \\
        --members n1=127.0.0.1:7501/127.0.0.1:7401 &
      ostraka init
    """,
)
