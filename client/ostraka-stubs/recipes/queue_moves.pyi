from ostraka.recipes.queue.moves import *  # noqa: F403
