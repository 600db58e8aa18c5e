"""Runs and supervises the local cluster of `ostraka dev`. `ostraka._devcluster` plans its ports and files."""
