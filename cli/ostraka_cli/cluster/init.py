"""The `init` command, which forms a new cluster."""

from dataclasses import replace
from pathlib import Path

import click

from ostraka._protocol import tokens
from ostraka._util import presence
from ostraka.errors import Unauthenticated, _AdminTokenNeeded
from ostraka.v1.cluster_pb2 import InitResponse
from ostraka_cli.common.exits import Exit
from ostraka_cli.common.output.access import mode_of, shown
from ostraka_cli.common.output.console import note
from ostraka_cli.common.output.token_files import token_in, token_output
from ostraka_cli.common.parameters import PathType
from ostraka_cli.common.session import Failure, Session, pass_session
lazy from ostraka._aio.access import Mode

_MODES = "on", "audit", "off"
"""The modes of access control, from the strictest to the weakest."""


@click.command()
@click.option(
    "--access",
    type=click.Choice(_MODES),
    help="The mode of access control. [default: on if the nodes require TLS and serve other hosts, and otherwise off]",
)
@click.option(
    "--output",
    type=PathType(dir_okay=False, path_type=Path),
    default="ostraka-admin.token",
    show_default=True,
    metavar="FILE",
    help="The file for the first admin's token, if that admin needs one. A token that it already has is reused.",
)
@pass_session
def init(session: Session, access: Mode | None, output: Path) -> None:
    """Form a new, empty cluster, with its first admin.

    Nodes never form a cluster automatically. Start all nodes in `members` with empty data directories, and run this
    command once, with the address of one of them.

    If the nodes require TLS and serve other hosts, the cluster has access control from its first moment, and your
    client certificate becomes its admin. If you use a node's certificate or the emergency token instead, the user
    `admin` gets a new token. It is written to --output before the cluster is formed, so it cannot be lost.

    The command waits up to --timeout for every node in `members` and `join` to respond. It is rejected with exit code 4
    if some of these nodes belong to a cluster or have found one. If all of them do, it changes nothing, so it is safe
    to repeat. It then succeeds, unless a restore is unfinished or the cluster's mode is weaker than --access. Do not
    run it automatically when nodes start: after a loss of all data, it would give applications an empty cluster.

    \b
    Examples:
      ostraka init --endpoints db1:7401 --timeout 60
      ostraka init --token-file admin.token --output alice.token
      ostraka init --access off
    """
    has_token = False
    try:
        response = _form(session, access)
    except Failure as failure:
        # A node's certificate is no user, so only the token of an earlier run can repeat that run.
        is_repeated = isinstance(failure.__cause__, Unauthenticated) and "cert" in session.tls
        if not (isinstance(failure.__cause__, _AdminTokenNeeded) or (is_repeated and presence.exists(output))):
            raise
        token = _saved_token(output)
        as_admin = session if session.credentials() else replace(session, token_file=output)
        response = _form(as_admin, access, token)
        has_token = bool(response.admin)

    cluster = f"{response.header.cluster:016x}"
    founders = list(response.founders)
    mode = mode_of(response.mode)
    if access is not None and mode in _MODES[_MODES.index(access) + 1 :]:
        raise Failure(
            f"cluster {cluster} already exists with the access mode {mode}, so nothing was changed: create an admin "
            f"if it has none, and run `ostraka access {access}`",
            Exit.REFUSED,
        )
    if response.changed:
        lines = [f"formed cluster {cluster} of the nodes {', '.join(founders)}"]
    else:
        lines = [f"node {response.header.node} already belongs to cluster {cluster}, so nothing was changed"]
    if response.admin:
        credential = f"the token in {shown(str(output))}" if has_token else "your certificate"
        lines.append(f"access control is {'on' if mode == 'on' else f'in mode {mode}'}")
        lines.append(f"{credential} identifies the admin '{shown(response.admin)}'")
    elif mode != "on" and (session.tls or access not in (None, "off")):
        note("Access control is not on, so every caller that the nodes accept can read and change all data.")
    document = {"cluster": cluster, "changed": response.changed, "founders": founders, "mode": mode}
    session.print(document | {"admin": response.admin or None}, lines)


def _form(session: Session, access: Mode | None, token: str | None = None) -> InitResponse:
    return session.run(lambda client: client.init_cluster(access=access, admin_token=token), reports_outages=True)


def _saved_token(path: Path) -> str:
    """Return the token in a file that an earlier run has written, or else write a new one to it."""
    with token_output(path) as file:  # This rejects a file that has anything else, such as the emergency token.
        saved = token_in(path)
        token = saved or tokens.generate()
        file.write(f"{token}\n".encode())
    if saved is None:
        note(f"Wrote the first admin's token to {shown(str(path))}.")
    return token
