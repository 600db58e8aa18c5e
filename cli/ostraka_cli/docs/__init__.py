"""The commands that show the manual, the version and the shell completion."""
