from ostraka._blocking.locks import *  # noqa: F403
