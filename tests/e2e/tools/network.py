"""A private network namespace, in which the ports that the README uses are always free."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e.member import KILL_WITH_PARENT

_HOLD = ("unshare", "--map-root-user", "--net", "--", "sh", "-c", "ip link set lo up && echo up && exec sleep infinity")


@contextmanager
def private_network() -> Iterator[list[str]]:
    """Yield the prefix of a command that runs in a new network namespace.

    If this machine does not allow namespaces, the prefix is empty and the host's network is used.
    """
    with subprocess.Popen(
        [*_HOLD[:4], *KILL_WITH_PARENT, *_HOLD[4:]],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as holder:
        assert holder.stdout is not None
        is_up = holder.stdout.readline() == b"up\n"
        namespaces = f"/proc/{holder.pid}/ns"
        try:
            yield (
                ["nsenter", "--preserve-credentials", f"--user={namespaces}/user", f"--net={namespaces}/net", "--"]
                if is_up
                else []
            )
        finally:
            holder.kill()
