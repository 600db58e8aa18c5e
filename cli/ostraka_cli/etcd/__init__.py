"""The commands that check and import the data of an etcd cluster. DESIGN.md has the invariants."""
