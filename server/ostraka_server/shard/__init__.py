"""One replica of a shard. Nothing here awaits on the request path."""
