"""Keeps a module path importable that the documents of an earlier release name. See `_calls.writer`."""

from ostraka._calls.writer import *  # noqa: F403
