from ostraka._shared.row_hash import *  # noqa: F403
