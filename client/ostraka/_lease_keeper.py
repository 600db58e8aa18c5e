"""Keeps a module path importable that the documents of an earlier release name. See `_leases.keepalive`."""

from ostraka._leases.keepalive import *  # noqa: F403
