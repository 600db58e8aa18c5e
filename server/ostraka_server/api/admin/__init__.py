"""The administrative RPCs: their table, and the dispatcher that executes them for every protocol."""
