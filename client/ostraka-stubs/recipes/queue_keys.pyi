from ostraka.recipes.queue.keys import *  # noqa: F403
