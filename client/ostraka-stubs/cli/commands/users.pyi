from ostraka.cli.commands.security.users import *  # noqa: F403
