from ostraka.recipes.queue.messages import *  # noqa: F403
