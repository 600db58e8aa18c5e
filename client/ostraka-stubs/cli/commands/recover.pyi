from ostraka.cli.commands.operations.recover import *  # noqa: F403
