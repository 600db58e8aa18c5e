from ostraka.recipes.queue.line import *  # noqa: F403
