"""Protocol front ends, which translate requests into commands for the gateway."""
