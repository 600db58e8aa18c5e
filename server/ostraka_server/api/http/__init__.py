"""The HTTP server for metrics, probes and the status page."""
