from ostraka.cli.commands.security.tokens import *  # noqa: F403
