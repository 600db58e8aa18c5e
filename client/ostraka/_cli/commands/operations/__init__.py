"""The commands that inspect, administer, back up and restore a cluster."""
