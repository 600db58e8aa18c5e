from ostraka.recipes.queue.worker_sources import *  # noqa: F403
