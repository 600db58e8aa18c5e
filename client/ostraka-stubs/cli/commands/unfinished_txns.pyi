from ostraka.cli.commands.operations.unfinished_txns import *  # noqa: F403
