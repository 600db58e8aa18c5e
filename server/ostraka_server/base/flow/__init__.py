"""The building blocks of flow control. See `DESIGN.md`."""
