from ostraka._shared.tokens import *  # noqa: F403
