"""Protocol front ends, which translate requests into commands for the gateway, and the servers that they run on."""


class PortTaken(Exception):
    """The node cannot listen on an address. The message gives the address, the reason and the remedy."""
