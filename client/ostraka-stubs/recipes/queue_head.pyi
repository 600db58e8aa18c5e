from ostraka.recipes.queue.head import *  # noqa: F403
