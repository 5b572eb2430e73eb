"""A whole Kubernetes, with real pods, whose store is disturbed."""
