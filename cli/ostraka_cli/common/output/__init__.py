"""Writes the results of commands to terminals, pipes and files."""
