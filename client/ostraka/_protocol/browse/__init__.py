"""Lists one level of keys, and the versions of a key. The SDK and the data browser share this code."""
