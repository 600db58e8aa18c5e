"""Builds the responses that exceed one native page (see "Large responses" in ../DESIGN.md)."""
