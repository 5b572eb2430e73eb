// Polls the cluster's state.
