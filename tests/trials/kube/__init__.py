"""Trials of a real Kubernetes control plane on Plinth."""
