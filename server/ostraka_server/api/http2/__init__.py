"""The server side of HTTP/2, without I/O and without knowledge of gRPC."""
