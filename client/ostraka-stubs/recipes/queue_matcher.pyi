from ostraka.recipes.queue.matcher import *  # noqa: F403
