from ostraka._blocking.watches import *  # noqa: F403
