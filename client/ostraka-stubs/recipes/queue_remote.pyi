from ostraka.recipes.queue.remote import *  # noqa: F403
