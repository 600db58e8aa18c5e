"""The `queue` commands, which add jobs to a work queue and count them."""

from __future__ import annotations

import os
from typing import BinaryIO

import click

from ostraka.cli.parameters import Fences, fence_option, name_argument, read_value, value_parameters
from ostraka.cli.session import Session, pass_session


@click.group()
def queue() -> None:
    """Add jobs to a work queue, and count them.

    Workers take the jobs with the Python SDK. See docs/queues.md.

    \b
    Examples:
      ostraka queue put thumbnails photos/17.jpg
      ostraka queue put imports --file order.json
      ostraka queue size thumbnails
    """


@queue.command()
@name_argument
@value_parameters
@fence_option
@pass_session
def put(session: Session, name: str, value: str | None, file: BinaryIO | None, fence: Fences) -> None:
    """Add the job VALUE to the queue NAME.

    The command prints the ID of the job. If VALUE is -, the job is read from standard input, including any trailing
    newline.
    """
    data = read_value(value, file)
    job = session.run(lambda client: client.queue(os.fsencode(name)).put(data, fence=fence))
    session.print({"job": job}, str(job))


@queue.command()
@name_argument
@pass_session
def size(session: Session, name: str) -> None:
    """Count the unfinished jobs of the queue NAME.

    The number includes the jobs that workers have taken but not yet acknowledged.
    """
    count = session.run(lambda client: client.queue(os.fsencode(name)).size())
    session.print({"size": count}, str(count))
