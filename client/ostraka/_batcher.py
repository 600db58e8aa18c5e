"""An old import path, kept for compatibility. The request batcher is in `ostraka._calls.batcher`."""

from ostraka._calls.batcher import *  # noqa: F403
