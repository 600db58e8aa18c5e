"""Parsers for values that users type on the command line, in configuration files and in programs.

There is one module for each kind of value. Each parser accepts every unambiguous spelling. For any other input it
raises ValueError with the reason and the expected format. The SDK, the command line and the nodes share these parsers,
which import only the standard library.
"""
