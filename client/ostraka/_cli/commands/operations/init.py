"""The `init` command, which forms a new cluster."""

import click

from ostraka._cli.session import Session, pass_session


@click.command()
@pass_session
def init(session: Session) -> None:
    """Form a new, empty cluster.

    Nodes never form a cluster automatically. Start all nodes in `members` with empty data directories, and run this
    command once, with the address of one of them.

    The command waits up to --timeout for every node in `members` and `join` to respond. It is rejected with exit code 4
    if some of these nodes belong to a cluster or have found one. If all of them do, it changes nothing and succeeds, so
    it is safe to repeat. Do not run it automatically when nodes start: after a loss of all data, it would give
    applications an empty cluster.

    \b
    Example:
      ostraka init --endpoints db1:7401 --timeout 60
    """
    response = session.run(lambda client: client.init_cluster(), reports_outages=True)
    cluster = f"{response.header.cluster:016x}"
    founders = list(response.founders)
    if response.changed:
        text = f"formed cluster {cluster} of the nodes {', '.join(founders)}"
    else:
        text = f"node {response.header.node} already belongs to cluster {cluster}, so nothing was changed"
    session.print({"cluster": cluster, "changed": response.changed, "founders": founders}, text)
