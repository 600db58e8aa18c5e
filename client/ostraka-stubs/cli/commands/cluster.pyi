from ostraka.cli.commands.operations.cluster import *  # noqa: F403
