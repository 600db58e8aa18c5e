from ostraka.cli.commands.security.certs import *  # noqa: F403
