"""The `dev` command, which runs a local cluster as child processes."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import click

from ostraka.cli.commands.certs import Subject, create_certificates
from ostraka.cli.dev.plan import Node, node_toml, nodes_in, plan, settings, write_cluster_json
from ostraka.cli.dev.ports import in_use, in_use_message
from ostraka.cli.dev.probe import is_ready
from ostraka.cli.exits import Exit
from ostraka.cli.extras import unable_to_run_nodes
from ostraka.cli.output.phrases import counted
from ostraka.cli.parameters import PathType
from ostraka.cli.session import Failure, Session
from ostraka.clock import BootClock
from ostraka_server.config import Config, ConfigError
from ostraka_server.config.settings import variable_of

CLUSTER = "dev"


@click.command()
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--data-dir",
    type=PathType("cluster.json", file_okay=False, path_type=Path),
    default="data",
    show_default=True,
    help="Directory for the cluster's data. It is created if missing. An existing cluster in it is restarted.",
)
@click.option(
    "--base-port",
    type=click.IntRange(0, 63_000),
    default=7400,
    show_default=True,
    help=(
        "Node i uses this port + i for clients, + 100 + i for replication, and + 2000 + i for HTTP. Use 0 to "
        "choose free ports."
    ),
)
@click.option("--split-at", metavar="KEY", multiple=True, help="Start a shard at this key. May be repeated.")
@click.option("--tls", is_flag=True, help="Enable TLS, with certificates generated in the data directory.")
def dev(nodes: int, data_dir: Path, base_port: int, split_at: tuple[str, ...], tls: bool) -> int:
    """Run a local cluster for development.

    The nodes n1, n2, ... run as child processes until you press Ctrl-C or send SIGTERM. A node that crashes is
    restarted within a second. All nodes exit when this command exits. A line that starts with "ready:" is printed when
    every node is ready and every shard of --split-at has a leader.

    Each node has a subdirectory of the data directory that contains its node.toml and node.log. The file cluster.json
    lists the addresses and process IDs. Environment variables such as OSTRAKA_LOGGING_LEVEL are passed on to the nodes.

    \b
    Examples:
      ostraka dev
      ostraka dev --nodes 5 --data-dir /tmp/five --base-port 9000
      ostraka dev --base-port 0
      ostraka dev --split-at orders/ --split-at users/
      ostraka dev --tls
    """
    if problem := unable_to_run_nodes():
        raise Failure(problem, Exit.NOT_INSTALLED)
    if any(not key or key != os.fsencode(key).decode(errors="replace") for key in split_at):
        raise click.UsageError("--split-at requires a non-empty UTF-8 key; use `ostraka split` for binary keys")
    data_dir = data_dir.absolute()
    with _locked(data_dir):
        try:
            existing = nodes_in(data_dir / "cluster.json")
        except ValueError as error:
            raise click.UsageError(str(error)) from error
        if existing not in (None, nodes):
            raise click.UsageError(
                f"{data_dir} contains a cluster of {existing} nodes: use --nodes {existing} or another --data-dir"
            )
        planned = plan(nodes, data_dir, base_port, data_dir / "certs" if tls else None)
        if busy := in_use(port for node in planned for port in node.ports):
            raise Failure(in_use_message(busy, data_dir), Exit.REFUSED)
        return run_cluster(planned, data_dir, _node_command, split_at)


def run_cluster(
    nodes: Sequence[Node], data_dir: Path, command: Callable[[Node], Sequence[str]], split_at: Sequence[str] = ()
) -> int:
    """Write the configuration files, run `command` for each node until stopped, and return the exit code."""
    from ostraka.cli.dev.processes import Processes  # Windows lacks what it needs, but `--help` imports this module.

    for node in nodes:
        node.directory.mkdir(parents=True, exist_ok=True)
        node.config_file.write_text(node_toml(node, nodes, CLUSTER, split_at), "utf-8")
    if (certs := nodes[0].certs) is not None:
        certs.mkdir(mode=0o700, exist_ok=True)
        create_certificates(certs, [Subject(node.name) for node in nodes])

    def changed(pids: Mapping[str, int | None]) -> None:
        write_cluster_json(data_dir / "cluster.json", nodes, pids, os.getpid())

    def ready() -> None:
        click.echo(banner([node.endpoint for node in nodes], data_dir, nodes[0].certs))

    variables = environment(os.environ, nodes, split_at)
    keys = _split_keys(nodes[0], variables)
    processes = Processes(
        nodes,
        command,
        variables,
        probe=lambda node: is_ready(node, keys),
        log=click.echo,
        changed=changed,
        ready=ready,
        clock=BootClock(),
    )
    click.echo(f"starting {counted(len(nodes), 'node')} in {data_dir}")
    return processes.run()


def environment(environ: Mapping[str, str], nodes: Sequence[Node], split_at: Sequence[str] = ()) -> dict[str, str]:
    """Return the nodes' environment: `environ` without the variables that would override node.toml."""
    tls = ("tls.cert", "tls.key", "tls.ca", "tls.client_ca", "tls.http_ca")
    names = ("members", *settings(nodes[0], CLUSTER), *(("split_at",) if split_at else ()), *tls)
    written = {variable_of(name) for name in names}
    return {name: text for name, text in environ.items() if name not in written}


def _split_keys(node: Node, variables: Mapping[str, str]) -> Sequence[bytes]:
    """Return the keys at which the node starts shards, which come from --split-at or from OSTRAKA_SPLIT_AT."""
    try:
        return Config.from_sources(node.config_file, variables, {}).split_at
    except ConfigError:  # The node reports the error, and that stops the cluster.
        return ()


def banner(endpoints: Sequence[str], data_dir: Path, certs: Path | None = None) -> str:
    """Return the message that announces a ready cluster and suggests first commands."""
    program = _program()
    if list(endpoints) != Session().endpoints:
        program += f" --endpoints {endpoints[0]}"
    if certs is not None:
        program += f" --ca {shlex.quote(str(certs / 'ca.crt'))}"
    return "\n".join(
        (
            f"ready: {', '.join(endpoints)}",
            "Try these commands in another terminal:",
            f"  {program} put greeting hello",
            f"  {program} get greeting",
            f"  {program} status",
            "Ctrl-C stops the cluster; its data is kept in " + str(data_dir),
        )
    )


def _program() -> str:
    """Return the way this program was invoked, so that the suggested commands can be pasted unchanged."""
    called = Path(sys.argv[0])
    if called.name != "ostraka":
        return f"{shlex.quote(sys.executable)} -m ostraka.cli"
    found = shutil.which("ostraka")
    same = found is not None and called.exists() and Path(found).samefile(called)
    return "ostraka" if same else shlex.quote(str(called))


def _node_command(node: Node) -> list[str]:
    return [sys.executable, "-m", "ostraka_server", "--config", str(node.config_file)]


@contextmanager
def _locked(data_dir: Path) -> Iterator[None]:
    """Lock the directory, so that a second `ostraka dev` cannot overwrite node.toml and cluster.json."""
    import fcntl  # Windows lacks it, but `--help` imports this module.

    data_dir.mkdir(parents=True, exist_ok=True)
    directory = os.open(data_dir, os.O_RDONLY)
    try:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise click.UsageError(
                f"another `ostraka dev` is already running in {data_dir}: stop it or use another --data-dir"
            ) from error
        yield
    finally:
        os.close(directory)
