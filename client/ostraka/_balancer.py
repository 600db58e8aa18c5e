"""Keeps a module path importable that the documents of an earlier release name. See `_routing.policies`."""

from ostraka._routing.policies import *  # noqa: F403
