from ostraka.cli.commands.operations.etcd import *  # noqa: F403
