"""Requests that wait for claims or locks, and the clock that expires leases."""
