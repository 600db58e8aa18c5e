"""The life cycle of this node's replicas."""
