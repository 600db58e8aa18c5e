"""The parser for the text form of a transaction, which `ostraka txn` reads."""
