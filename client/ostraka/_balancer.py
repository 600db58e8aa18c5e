"""An old import path, kept for compatibility. The balancing policies are in `ostraka._routing.policies`."""

from ostraka._routing.policies import *  # noqa: F403
