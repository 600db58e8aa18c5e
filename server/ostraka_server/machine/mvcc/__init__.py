"""Versioned rows, and reads of their present and past."""
