"""Tests of etcd's API. This file makes the directory a pytest package, so that its servers and clients end with it."""
