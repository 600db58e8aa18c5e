"""How many files and connections the operating system lets this process have open."""

from __future__ import annotations

import logging
import resource
from dataclasses import replace

from ostraka_server.config import Config
from ostraka_server.logging_setup import fields

BESIDE_CLIENTS = 256
"""Files and connections of a node besides those of its clients: log, stores, snapshots, other nodes, HTTP."""

log = logging.getLogger("ostraka.node")


def with_room_for_connections(config: Config) -> Config:
    """Raise this process's soft limit to what `limits.connections_max` asks for. Where the hard limit is lower, take
    fewer connections: a node that runs out of files cannot write its log, and stops."""
    wanted = config.limits.connections_max + BESIDE_CLIENTS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return config
    granted = _raise_soft_limit(soft, wanted if hard == resource.RLIM_INFINITY else min(wanted, hard), hard)
    if granted == wanted:
        return config
    return replace(config, limits=replace(config.limits, connections_max=max(1, granted - BESIDE_CLIENTS)))


def _raise_soft_limit(soft: int, wanted: int, hard: int) -> int:
    """Raise the soft limit as close to `wanted` as the system allows, and return the new limit.

    macOS reports an infinite hard limit, but rejects values above `kern.maxfilesperproc`. Bisection finds that value.
    """
    attempt = wanted
    while soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (attempt, hard))
            soft = attempt
        except (ValueError, OSError):
            wanted = attempt - 1
        attempt = (soft + wanted + 1) // 2
    return soft


def warn_of_few(wanted: int, connections_max: int) -> None:
    """Warn that the node accepts fewer connections than configured, and name the remedy."""
    remedy = "raise the hard limit with LimitNOFILE= (systemd), --ulimit nofile= (Docker) or ulimit -Hn"
    told = fields(connections_max=connections_max, configured=wanted, remedy=remedy)
    log.warning("the limit on open files allows fewer connections than configured", extra=told)
