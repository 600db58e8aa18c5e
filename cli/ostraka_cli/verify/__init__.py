"""`ostraka verify`: runs workloads against a cluster and checks their history. DESIGN.md has the rules."""
