"""Adapts the process's limit on open files and the node's limit on connections to each other."""

from __future__ import annotations

import logging
import resource
from dataclasses import replace

from ostraka_server.config import Config
from ostraka_server.logging_setup import fields

RESERVED_FILES = 256
"""The file descriptors that are reserved for the log, the stores, snapshots, other nodes and HTTP."""

log = logging.getLogger("ostraka.node")


def raise_open_files_limit(config: Config) -> Config:
    """Raise the soft limit as far as `limits.connections_max` requires, and return the configuration to use.

    If the hard limit is too low, `connections_max` is reduced, because a node that runs out of file descriptors cannot
    write its log and must stop. Each port for clients accepts that many connections.
    """
    ports = len(config.client_ports)
    wanted = ports * config.limits.connections_max + RESERVED_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return config
    granted = _raise_soft_limit(soft, wanted if hard == resource.RLIM_INFINITY else min(wanted, hard), hard)
    if granted == wanted:
        return config
    connections_max = max(1, (granted - RESERVED_FILES) // ports)
    return replace(config, limits=replace(config.limits, connections_max=connections_max))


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


def warn_about_open_files_limit(wanted: int, connections_max: int) -> None:
    """Warn that the node accepts fewer connections than configured, and name the remedy."""
    remedy = "raise the hard limit with LimitNOFILE= (systemd), --ulimit nofile= (Docker) or ulimit -Hn"
    details = fields(connections_max=connections_max, configured=wanted, remedy=remedy)
    log.warning("the limit on open files allows fewer connections than configured", extra=details)
