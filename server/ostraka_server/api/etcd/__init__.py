"""The front end for etcd's v3 API. See DESIGN.md."""
