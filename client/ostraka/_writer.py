"""An old import path, kept for compatibility. The code that retries writes is in `ostraka._calls.writer`."""

from ostraka._calls.writer import *  # noqa: F403
