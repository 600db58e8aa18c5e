from ostraka.cli.commands.operations.backup_file import *  # noqa: F403
