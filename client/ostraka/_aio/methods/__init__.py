"""The parts of the asyncio client: keys, watches and administration."""
