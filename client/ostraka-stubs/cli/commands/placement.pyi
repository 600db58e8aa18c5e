from ostraka.cli.commands.operations.placement import *  # noqa: F403
