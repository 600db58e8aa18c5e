"""Carries out calls: batching, exactly-once writes, retries, failover, hedged reads and range scans."""
