"""Access control: who a caller is, what the caller may do, and how fast. See DESIGN.md."""
