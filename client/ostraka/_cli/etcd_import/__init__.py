"""Imports the data of an etcd cluster, for `ostraka etcd import`. DESIGN.md has the invariants."""
