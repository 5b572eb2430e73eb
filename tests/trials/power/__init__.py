"""Cuts the power of a cluster's disk, and starts the cluster on what a real disk may have kept."""
