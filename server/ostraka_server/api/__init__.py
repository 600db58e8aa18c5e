"""The node's gRPC and HTTP servers, and the services that translate client requests into commands for the shards."""


class PortTaken(Exception):
    """The node cannot listen on an address. The message gives the address, the reason and the remedy."""
