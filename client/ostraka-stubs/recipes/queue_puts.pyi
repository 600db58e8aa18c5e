from ostraka.recipes.queue.puts import *  # noqa: F403
