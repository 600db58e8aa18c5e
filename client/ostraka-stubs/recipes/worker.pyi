from ostraka.recipes.queue.worker import *  # noqa: F403
