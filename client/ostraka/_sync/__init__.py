"""Runs the asyncio client on a background thread, and turns its methods into blocking ones."""
