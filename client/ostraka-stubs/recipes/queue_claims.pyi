from ostraka.recipes.queue.claims import *  # noqa: F403
