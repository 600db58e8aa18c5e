"""Transfers a replica's state to another replica that can no longer catch up from the log."""
