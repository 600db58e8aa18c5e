from ostraka._shared.extras import *  # noqa: F403
