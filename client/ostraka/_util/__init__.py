"""Small utilities for waiting, background tasks, files and formats, which several packages or the server use.

They depend only on the SDK's lowest layer, and know nothing about clients, connections or nodes.
"""
