from ostraka._devcluster.ports import *  # noqa: F403
