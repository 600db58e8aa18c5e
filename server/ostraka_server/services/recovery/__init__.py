"""Recovery from the permanent loss of a quorum. DESIGN.md describes the steps and their invariants."""
