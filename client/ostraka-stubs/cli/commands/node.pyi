from ostraka.cli.commands.operations.node import *  # noqa: F403
