"""The Ostraka server. Start reading at `node/node.py`; ARCHITECTURE.md describes the packages."""

import os

# gRPC's core logs to standard error in its own format, about conditions that the server already handles. It reads this
# variable only once, when it is first imported.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
# A node forks only to execute another program. gRPC's fork handlers would stop its threads for that, and can hang.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
