"""The commands that run, inspect and administer a cluster."""
