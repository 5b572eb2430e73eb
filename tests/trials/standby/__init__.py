"""The long trial of a standby cluster, with real processes."""
