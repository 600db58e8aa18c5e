"""Runs and supervises the local cluster of `ostraka dev`. `ostraka.testing._devcluster` plans its ports and files."""
