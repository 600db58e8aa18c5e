"""One replica of a shard. Nothing in this package awaits on the request path."""
