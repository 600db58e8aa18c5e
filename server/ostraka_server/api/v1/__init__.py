"""The services of the `ostraka.v1` API."""
