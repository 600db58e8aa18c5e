"""The core of a client on each event loop, and the life cycles of its objects."""
