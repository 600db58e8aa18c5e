from ostraka.cli.commands.operations.backup import *  # noqa: F403
