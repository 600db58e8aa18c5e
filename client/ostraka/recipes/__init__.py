"""The public path of `ostraka.recipes.queue.PendingJob`. The methods of a client create all recipes."""
