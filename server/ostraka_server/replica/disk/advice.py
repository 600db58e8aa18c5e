"""The advice that the errors about a lost or damaged data directory share."""

from typing import Final

REPLACE_NODE: Final = (
    "start the node with a new, empty data directory and --join, and run `ostraka node replace NAME`. That needs a "
    "quorum without this node. Otherwise, run `ostraka recover` or restore a backup into a new cluster (see "
    "`ostraka docs recovery`)"
)
