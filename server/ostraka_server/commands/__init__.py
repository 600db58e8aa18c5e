"""What a command is: its request, the keys that it touches, its validation and its result. See DESIGN.md."""
