"""The file formats of `load` and `dump`."""
