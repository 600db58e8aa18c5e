from ostraka._blocking.recipes import *  # noqa: F403
