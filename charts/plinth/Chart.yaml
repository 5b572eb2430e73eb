apiVersion: v2
name: plinth
description: A strictly serializable key-value cluster with etcd's API
version: 0.5.0
appVersion: 0.5.0
# For the pause before a pod stops, which needs no shell from this version on.
kubeVersion: ">=1.30.0-0"
