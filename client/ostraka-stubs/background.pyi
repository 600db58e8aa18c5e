from ostraka._shared.background import *  # noqa: F403
