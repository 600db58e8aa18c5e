"""Runs the command of `lock` and `elect`, and tracks and signals its process tree."""
