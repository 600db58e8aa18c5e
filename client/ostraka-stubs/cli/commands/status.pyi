from ostraka.cli.commands.operations.status import *  # noqa: F403
