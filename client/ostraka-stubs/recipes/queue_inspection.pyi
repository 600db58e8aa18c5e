from ostraka.recipes.queue.inspection import *  # noqa: F403
