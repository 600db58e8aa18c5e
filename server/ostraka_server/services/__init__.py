"""The services that manage the cluster's nodes, shards and users, and report on them."""
