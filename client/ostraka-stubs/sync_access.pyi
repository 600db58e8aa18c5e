from ostraka._blocking.access import *  # noqa: F403
