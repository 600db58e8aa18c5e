"""Generated declarations of the blocking classes' derived methods, with one module for each module of those classes."""
