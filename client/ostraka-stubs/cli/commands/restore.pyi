from ostraka.cli.commands.operations.restore import *  # noqa: F403
