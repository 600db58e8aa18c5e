"""The contents of a stored node with the data of level 17.

The release has restored it from a backup, and has not written to it since. Only its record of that restore keeps the
next job from getting an id that the lost cluster has already issued.
"""

from tests.e2e.commands import output

ARCHIVES = ("restored-killed.txz", "restored-stopped.txz")
QUEUE = "mail"


def back_up(ostraka, backup):
    """Add a job to the cluster that will be lost, and back it up. `ostraka` is the release's command line."""
    output(*ostraka, "queue", "put", QUEUE, "in the backup")
    output(*ostraka, "backup", "create", str(backup))


async def verify(cluster, client):
    """Check that the job is there, and that a new one gets an id beyond all that the lost cluster can have issued."""
    queue = client.queue(QUEUE)
    assert (await queue.job(1)).value == b"in the backup"
    assert await queue.put("after the restore") > 1 << 32
