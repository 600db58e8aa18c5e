from ostraka._blocking.queue import *  # noqa: F403
