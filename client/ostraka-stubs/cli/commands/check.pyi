from ostraka.cli.commands.operations.check import *  # noqa: F403
