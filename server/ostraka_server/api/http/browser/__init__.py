"""The read-only data browser. Its page is in `../static/`."""
