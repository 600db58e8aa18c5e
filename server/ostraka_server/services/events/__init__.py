"""The event log: a bounded history of what has happened to the cluster. See DESIGN.md."""
