"""Typed values: objects that are stored as JSON. `ostraka docs typed-values` shows the user guide."""
