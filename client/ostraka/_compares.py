"""Keeps a module path importable that the pickles of an earlier release name. See `txn`."""

from ostraka.txn import *  # noqa: F403
