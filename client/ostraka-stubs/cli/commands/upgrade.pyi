from ostraka.cli.commands.operations.upgrade import *  # noqa: F403
