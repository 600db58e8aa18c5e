from ostraka.cli.commands.operations.balance import *  # noqa: F403
