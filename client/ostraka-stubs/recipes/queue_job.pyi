from ostraka.recipes.queue.job import *  # noqa: F403
