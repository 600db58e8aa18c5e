"""The commands for work queues."""
