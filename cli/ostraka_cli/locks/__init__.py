"""The commands for locks, elections, semaphores and leases."""
