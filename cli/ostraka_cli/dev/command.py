"""The `dev` command, which runs a local cluster as child processes.

The command has two modes. Normally it locks the data directory, and supervises the nodes in `run_cluster`. With
--add-node or --replace-node, `_change_running` asks that supervisor to start a node. The node is *pending* until it is
admitted to the cluster, which the command then does as an ordinary client, unless --pending is given.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
lazy import fcntl

import click
from click.core import ParameterSource

from ostraka._protocol.etcd_prefix import DEFAULT_PREFIX, is_inside
from ostraka._util import presence
from ostraka._util.clock import BootClock
from ostraka._util.extras import unable_to_run_nodes
from ostraka.testing._devcluster.plan import (
    ADMIN_TOKEN,
    CLUSTER,
    FACTORS,
    NAME,
    Node,
    Placement,
    Saved,
    next_name,
    nodes_in,
    plan_named,
    settings,
)
from ostraka.testing._devcluster.ports import HOST, in_use, in_use_message
from ostraka_cli.access.certs import Subject, create_certificates
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.phrases import counted
from ostraka_cli.common.parameters import PathType, as_usage_error
from ostraka_cli.common.session import Failure, Session
from ostraka_cli.dev.control import Request, is_listening
from ostraka_cli.dev.files import ClusterFiles
from ostraka_cli.dev.probe import enable_etcd_and_probe, form_if_new, is_pending, is_ready
from ostraka_server.base.config import Config, ConfigError
from ostraka_server.base.config.settings import variable_of
lazy from ostraka_cli.cluster.node_changes import Change, run_change
lazy from ostraka_cli.dev.newcomer import start_pending
lazy from ostraka_cli.dev.processes import Processes

START_OPTIONS = ("nodes", "replicas", "zones", "base_port", "split_at", "tls", "etcd")
"""The options that cannot be combined with --add-node or --replace-node."""


@click.command()
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of nodes.")
@click.option(
    "--replicas",
    type=click.Choice(FACTORS),
    help="Number of nodes that store each shard of a new cluster. The default is 5 with five nodes, and otherwise 3.",
)
@click.option("--zones", type=click.IntRange(1, 9), help="Assign the nodes to this many zones, named z1, z2, ...")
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
        "Node i uses this port + i for clients, + 100 + i for replication, and + 2000 + i for HTTP. With --etcd, it "
        "also uses + 200 + i for etcd's API and + 300 + i for a JSON-only port of it. Use 0 to choose free ports."
    ),
)
@click.option("--split-at", metavar="KEY", multiple=True, help="Start a shard at this key. May be repeated.")
@click.option("--tls", is_flag=True, help="Enable TLS, with certificates generated in the data directory.")
@click.option("--etcd", is_flag=True, help="Also serve etcd's v3 API, whose keys are stored under the prefix etcd/.")
@click.option("--add-node", is_flag=True, help="Add a node to the cluster that is running in --data-dir, and exit.")
@click.option(
    "--replace-node",
    metavar="NODE",
    help="Kill this node of the running cluster, delete its data, restart it as its own replacement, and exit.",
)
@click.option(
    "--pending",
    is_flag=True,
    help="With --add-node or --replace-node, leave the node pending, so that you can admit it with `ostraka node`.",
)
def dev(
    nodes: int,
    replicas: int | None,
    zones: int | None,
    data_dir: Path,
    base_port: int,
    split_at: tuple[str, ...],
    tls: bool,
    etcd: bool,
    add_node: bool,
    replace_node: str | None,
    pending: bool,
) -> int:
    """Run a local cluster for development.

    The nodes n1, n2, ... run as child processes until you press Ctrl-C or send SIGTERM. A node that crashes is
    restarted within a second. All nodes exit when this command exits. A line that starts with "ready:" is printed when
    every node is ready and every shard of --split-at has a leader.

    Each node has a subdirectory of the data directory that contains its node.toml and node.log. The file cluster.json
    lists the addresses and process IDs. Environment variables such as OSTRAKA_LOGGING_LEVEL are passed on to the nodes.
    If you turn access control on, the file admin.token in the data directory always works as --token-file.
    Each node's status page includes the data browser, unless you set OSTRAKA_DATA_BROWSER=false.

    To change the running cluster, use --add-node or --replace-node in another terminal. A node that is removed with
    `ostraka node` stops and is not restarted. The original command later restarts the cluster with its current nodes.

    \b
    Examples:
      ostraka dev
      ostraka dev --nodes 5 --data-dir /tmp/five --base-port 9000
      ostraka dev --base-port 0
      ostraka dev --split-at orders/ --split-at users/
      ostraka dev --nodes 6 --replicas 3 --zones 3 --split-at g --split-at n --split-at t
      ostraka dev --tls
      ostraka dev --etcd
      ostraka dev --add-node
      ostraka dev --replace-node n2
    """
    problem = unable_to_run_nodes()
    if problem:
        raise Failure(problem, Exit.NOT_INSTALLED)
    _check_split_keys(split_at, etcd=etcd)
    data_dir = data_dir.absolute()

    if add_node and replace_node is not None:
        raise click.UsageError("specify either --add-node or --replace-node, not both")
    if add_node or replace_node is not None:
        return _change_running(data_dir, replace_node, pending=pending)
    if pending:
        raise click.UsageError("--pending requires --add-node or --replace-node")
    if replicas is not None and replicas > nodes:
        raise click.UsageError(f"--replicas {replicas} needs at least {replicas} nodes: add --nodes {replicas}")

    running = f"another `ostraka dev` is already running in {data_dir}: stop it or use another --data-dir"
    with _locked(data_dir, running):
        names, founders = _nodes_to_start(data_dir, nodes)
        planned = plan_named(names, data_dir, base_port, data_dir / "certs" if tls else None, etcd=etcd)
        busy = in_use(port for node in planned for port in node.ports)
        if busy:
            raise Failure(in_use_message(busy, data_dir), Exit.REFUSED)
        if replicas is not None and any(presence.exists(node.data) for node in planned):
            click.echo("the existing cluster keeps its replication factor; `ostraka placement --replicas` changes it")
        placement = Placement(replicas, zones)
        return run_cluster(planned, data_dir, lambda node: node.command, split_at, base_port, founders, placement)


def _check_split_keys(split_at: Sequence[str], *, etcd: bool) -> None:
    if any(not key or not _is_utf8(key) for key in split_at):
        raise click.UsageError("--split-at requires a non-empty UTF-8 key; use `ostraka split` for binary keys")

    inside = [key for key in split_at if is_inside(key.encode(), DEFAULT_PREFIX)]
    if etcd and inside:
        raise click.UsageError(f"--split-at {inside[0]} would divide etcd's keys, which must be in one shard: omit it")


def _is_utf8(argument: str) -> bool:
    return argument == os.fsencode(argument).decode(errors="replace")


@as_usage_error()
def _saved(data_dir: Path) -> Saved | None:
    return nodes_in(data_dir / "cluster.json")


def _nodes_to_start(data_dir: Path, count: int) -> tuple[Sequence[str], int | None]:
    """Return the names of the nodes to start, and the number of founders, or None if the nodes have never changed.

    The *founders* are the nodes with which the cluster was formed.
    """
    saved = _saved(data_dir)
    if saved is not None:
        # The original command must still work after nodes were added or removed, so its --nodes is accepted too.
        if count not in (len(saved.names), saved.founders):
            existing = len(saved.names)
            raise click.UsageError(
                f"{data_dir} contains a cluster of {existing} nodes: use --nodes {existing} or another --data-dir"
            )

        # A cluster whose nodes have changed keeps its saved names, unless all its data has been deleted.
        if saved.founders and any(presence.exists(data_dir / name / "data") for name in saved.names):
            return saved.names, saved.founders
    return [f"n{number}" for number in range(1, count + 1)], None


def _change_running(data_dir: Path, wiped: str | None, *, pending: bool) -> int:
    """Add a node to the cluster that another `ostraka dev` runs, or wipe and replace the node `wiped`."""
    context = click.get_current_context()
    given = [name for name in START_OPTIONS if context.get_parameter_source(name) is not ParameterSource.DEFAULT]
    if given:
        raise click.UsageError(f"--{given[0].replace('_', '-')} applies only when a cluster starts: omit it")

    saved = _saved(data_dir) if is_listening(data_dir) else None
    if saved is None:
        raise click.UsageError(
            f"no `ostraka dev` is running in {data_dir}: start it in another terminal, or pass its --data-dir"
        )
    if wiped is not None and wiped not in saved.names:
        raise click.UsageError(f"the cluster has no node named {wiped!r}: use one of {', '.join(saved.names)}")

    certs = data_dir / "certs" if saved.has_tls else None
    session = _admin_session(data_dir, saved.endpoints, certs, json=context.ensure_object(Session).json)

    # Two concurrent commands could choose the same name, or wipe a majority of the nodes. They lock the first node's
    # directory, because the running `ostraka dev` holds the lock on `data_dir`.
    with _locked(data_dir / saved.names[0], f"another command is changing the cluster in {data_dir}: wait for it"):
        request = Request(wiped or next_name(saved.names, data_dir), wipe=wiped is not None)
        if not NAME.fullmatch(request.node):
            raise Failure("a development cluster cannot have nodes beyond n99: use another --data-dir", Exit.REFUSED)
        session.run(lambda client: start_pending(client, BootClock(), data_dir, request))

    change = Change.replacing(request.node) if request.wipe else Change.adding(request.node)
    # The suggested command names two endpoints, because one of them may be the node that was just wiped.
    program = _client_command(saved.endpoints, ",".join(saved.endpoints[:2]), certs)
    change = replace(change, command=program + change.command.removeprefix("ostraka"))
    if pending:
        session.print({"node": request.node}, f"{request.node} is pending; admit it with:\n  {change.command}")
    else:
        run_change(session, change, warn=False)  # The warnings are advice for production clusters.
    return Exit.OK


def _admin_session(data_dir: Path, endpoints: Sequence[str], certs: Path | None, *, json: bool) -> Session:
    """Return a session that connects to the cluster in `data_dir` as its admin, whatever the global options say."""
    session = Session(list(endpoints), json=json)
    if presence.exists(data_dir / ADMIN_TOKEN):  # An `ostraka dev` of an earlier release has not written it.
        session.token_file = data_dir / ADMIN_TOKEN
    if certs is not None:
        session.tls = {"ca": certs / "ca.crt"}
    return session


def run_cluster(
    nodes: Sequence[Node],
    data_dir: Path,
    command: Callable[[Node], Sequence[str]],
    split_at: Sequence[str] = (),
    base_port: int = 0,
    founders: int | None = None,
    placement: Placement | None = None,
) -> int:
    """Write the configuration files, run `command` for each node until stopped, and return the exit code.

    `base_port` applies to nodes that are added later. `founders` is None unless the cluster's nodes have changed.
    """

    def certify(certs: Path, names: Sequence[str]) -> None:
        create_certificates(certs, [Subject(name) for name in names])

    files = ClusterFiles(list(nodes), data_dir, base_port, split_at, certify, founders, placement)
    files.write()
    is_new = not any(presence.exists(node.data) for node in nodes)
    replicas = placement.replicas if placement is not None and is_new else None

    variables = environment(os.environ, nodes, split_at, placement)
    # This is safe because the nodes listen only on loopback: `environment` omits the variables that would change that.
    variables.setdefault(variable_of("data_browser"), "true")
    keys = _split_keys(nodes[0], variables)

    def probe(node: Node) -> bool:
        if node == files.nodes[0]:
            form_if_new(files.nodes)
        check = enable_etcd_and_probe if node.etcd_ports else is_ready
        if check(node, keys, replicas):
            return True

        # A pending node counts as ready, because the rest of the cluster is usable meanwhile.
        if is_pending(node):
            click.echo(f"{node.name} is pending until it is admitted with `ostraka node add` or `ostraka node replace`")
            return True
        return False

    def ready() -> None:
        click.echo(banner([node.endpoint for node in files.nodes], data_dir, nodes[0].certs, files.nodes))

    processes = Processes(files, command, variables, probe=probe, log=click.echo, ready=ready, clock=BootClock())
    click.echo(f"starting {counted(len(nodes), 'node')} in {data_dir}")
    return processes.run()


def environment(
    environ: Mapping[str, str], nodes: Sequence[Node], split_at: Sequence[str] = (), placement: Placement | None = None
) -> dict[str, str]:
    """Return the nodes' environment: `environ` without the variables that would override node.toml."""
    placement = placement or Placement()
    names = ["members", "join", *settings(nodes[0], CLUSTER), *placement.settings(nodes[0])]
    names += ["tls.cert", "tls.key", "tls.ca", "tls.client_ca", "tls.http_ca", "access.admin_token_file"]
    names += ["listen_etcd", "listen_etcd_http", "advertise_etcd", "advertise_etcd_http"]
    names += ["token", "token_file"]  # These are a client's credentials.
    if split_at:
        names.append("split_at")

    omitted = {variable_of(name) for name in names}
    return {name: text for name, text in environ.items() if name not in omitted}


def _split_keys(node: Node, variables: Mapping[str, str]) -> Sequence[bytes]:
    """Return the keys at which the node starts shards, which come from --split-at or from OSTRAKA_SPLIT_AT."""
    try:
        return Config.from_sources(node.config_file, variables, {}).split_at
    except ConfigError:  # The node reports the error, and that stops the cluster.
        return ()


def banner(endpoints: Sequence[str], data_dir: Path, certs: Path | None = None, nodes: Sequence[Node] = ()) -> str:
    """Return the message that announces a ready cluster and suggests first commands.

    The message also lists the addresses at which `nodes` serve etcd's API and the status page.
    """
    program = _client_command(endpoints, endpoints[0], certs)
    scheme = "http" if certs is None else "https"
    etcd_nodes = [node for node in nodes if node.etcd_ports]

    lines = [f"ready: {', '.join(endpoints)}"]
    if etcd_nodes:
        lines.append("etcd API: " + ", ".join(f"{node.etcd_address}" for node in etcd_nodes))
        lines.append(
            "etcd API (JSON only): " + ", ".join(f"{scheme}://{node.etcd_http_address}" for node in etcd_nodes)
        )
    if nodes:
        lines.append(f"Status and data in a browser: {scheme}://{HOST}:{nodes[0].http_port}/")

    lines.append("Try these commands in another terminal:")
    lines += [f"  {program} put greeting hello", f"  {program} get greeting", f"  {program} status"]
    if etcd_nodes:
        ca = "" if certs is None else f" --cacert {shlex.quote(str(certs / 'ca.crt'))}"
        lines.append(f"  etcdctl --endpoints {scheme}://{etcd_nodes[0].etcd_address}{ca} put greeting hello")

    lines.append(f"Ctrl-C stops the cluster; its data is kept in {data_dir}")
    return "\n".join(lines)


def _client_command(endpoints: Sequence[str], preferred: str, certs: Path | None) -> str:
    """Return the start of a command line that connects to the cluster at `endpoints`.

    `preferred` becomes the value of --endpoints, which is omitted if the cluster has the default ports.
    """
    program = _program()
    has_default_ports = list(endpoints[:3]) == Session().endpoints
    if not has_default_ports:
        program += f" --endpoints {preferred}"
    if certs is not None:
        program += f" --ca {shlex.quote(str(certs / 'ca.crt'))}"
    return program


def _program() -> str:
    """Return the way this program was invoked, so that the suggested commands can be pasted unchanged."""
    called = Path(sys.argv[0])
    if called.name != "ostraka":
        return f"{shlex.quote(sys.executable)} -m ostraka"
    found = shutil.which("ostraka")
    is_on_path = found is not None and presence.exists(called) and Path(found).samefile(called)
    return "ostraka" if is_on_path else shlex.quote(str(called))


@contextmanager
def _locked(directory: Path, problem: str) -> Iterator[None]:
    """Lock a directory, or report `problem` if another process has locked it."""
    directory.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise click.UsageError(problem) from error
        yield
    finally:
        os.close(descriptor)
