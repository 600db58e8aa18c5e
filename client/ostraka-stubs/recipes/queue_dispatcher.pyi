from ostraka.recipes.queue.dispatcher import *  # noqa: F403
