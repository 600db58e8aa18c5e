"""The gRPC server, and its standard services: health checks, load reports and reflection."""
