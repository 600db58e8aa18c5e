"""Decides which nodes vote in each group. All functions are pure."""
