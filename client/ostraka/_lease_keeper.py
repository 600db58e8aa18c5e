"""An old import path, kept for compatibility. Lease renewal is in `ostraka._leases.keepalive`."""

from ostraka._leases.keepalive import *  # noqa: F403
