"""The Ostraka server. Start reading at `node/node.py`; ARCHITECTURE.md describes the packages."""
