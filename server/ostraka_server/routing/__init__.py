"""Takes a command to the shards that own its keys, on this node or on others."""
