from ostraka._blocking.transactions import *  # noqa: F403
