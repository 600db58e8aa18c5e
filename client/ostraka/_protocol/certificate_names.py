"""The names in certificates that both the command line and the nodes know."""

from typing import Final

NODE_NAME: Final = "node.ostraka.internal"
"""The name that `ostraka certs` puts into every node's certificate, for the setting `tls.node_names`."""
