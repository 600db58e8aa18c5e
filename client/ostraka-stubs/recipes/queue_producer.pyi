from ostraka.recipes.queue.producer import *  # noqa: F403
