from ostraka.recipes.queue.worker_signals import *  # noqa: F403
