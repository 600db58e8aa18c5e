"""Records who sends which requests, for `ostraka top`, the log of slow requests and the audit of writes."""
