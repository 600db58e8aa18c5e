"""Tests of etcd's API. This file makes the directory a pytest package, which scopes its servers and clients."""
