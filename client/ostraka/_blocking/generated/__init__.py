"""Base classes with the blocking methods that `python -m scripts.blocking` generates from the asyncio classes."""
