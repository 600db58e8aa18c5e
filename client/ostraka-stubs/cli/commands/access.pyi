from ostraka.cli.commands.security.access import *  # noqa: F403
