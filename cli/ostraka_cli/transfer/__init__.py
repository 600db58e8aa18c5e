"""The commands that import and export keys."""
