"""The blocking API. It runs the asyncio client on a background thread, and wraps its objects and methods."""
