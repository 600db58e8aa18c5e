"""Reservations, with which transactions take turns at contended keys. See `DESIGN.md`."""
