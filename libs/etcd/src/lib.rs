//! The messages of etcd's v3 API.
