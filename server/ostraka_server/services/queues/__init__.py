"""Hands out the jobs of work queues to the workers of all processes. DESIGN.md describes how."""
