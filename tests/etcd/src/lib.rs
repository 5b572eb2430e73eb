//! Conformance tests of etcd's API, with etcd's own clients.
