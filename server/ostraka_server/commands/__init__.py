"""The table of commands, with their spans, validation and results. Start with `spec.py` and DESIGN.md."""
