"""Runs alerts for etcd in a real Prometheus, against a cluster with faults."""
