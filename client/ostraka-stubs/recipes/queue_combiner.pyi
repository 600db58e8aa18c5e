from ostraka.recipes.queue.combiner import *  # noqa: F403
