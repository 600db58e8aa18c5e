"""The parts that carry a call: routing, batching, retries, lease renewals and the state of a client."""
