"""Measures a move from a running etcd."""
