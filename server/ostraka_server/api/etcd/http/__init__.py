"""The JSON gateway, which serves etcd's v3 API over HTTP/1.1. See DESIGN.md."""
