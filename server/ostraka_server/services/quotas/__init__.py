"""Storage quotas, which limit the size of the keys and values under a prefix."""
