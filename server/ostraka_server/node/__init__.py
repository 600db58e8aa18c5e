"""The composition root: constructs the parts of a node and runs them."""
