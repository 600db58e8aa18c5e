"""The parts of a cache: its copy of the keys, the states of that copy, and its fallback file."""
