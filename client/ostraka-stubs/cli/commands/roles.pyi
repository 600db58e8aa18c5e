from ostraka.cli.commands.security.roles import *  # noqa: F403
