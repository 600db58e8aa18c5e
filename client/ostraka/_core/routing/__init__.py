"""Decides which node receives a request. These modules do no network I/O and take the time as an argument."""
