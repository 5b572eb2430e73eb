"""A trial in which many clients of etcd's API survive the restart of their gateway."""
