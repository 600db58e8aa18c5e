"""The table of commands: the keys that each reads or writes, its validation and its results.

Start with `spec.py` and DESIGN.md.
"""
