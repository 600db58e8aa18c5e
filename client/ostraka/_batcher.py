"""Keeps a module path importable that the documents of an earlier release name. See `_calls.batcher`."""

from ostraka._calls.batcher import *  # noqa: F403
