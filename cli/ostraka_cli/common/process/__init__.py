"""Runs the command of `lock`, `elect` and `watch --exec`, and tracks and signals its process tree."""
