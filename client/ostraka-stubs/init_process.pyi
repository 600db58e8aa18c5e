from ostraka._shared.init_process import *  # noqa: F403
