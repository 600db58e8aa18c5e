"""The certificates of a node, and TLS on its ports. See DESIGN.md."""
