from ostraka._devcluster.launcher import *  # noqa: F403
