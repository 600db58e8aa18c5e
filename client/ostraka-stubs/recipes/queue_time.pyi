from ostraka.recipes.queue.cluster_time import *  # noqa: F403
