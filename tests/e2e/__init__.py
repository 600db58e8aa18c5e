"""End-to-end tests. This file makes pytest treat the directory as a package, which is the scope of `cluster`."""
