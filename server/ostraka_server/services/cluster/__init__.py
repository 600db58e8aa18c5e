"""The control plane: the shard layout, splits, leader balancing and upgrades."""
