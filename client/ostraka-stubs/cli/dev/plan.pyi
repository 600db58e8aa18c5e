from ostraka._devcluster.plan import *  # noqa: F403
