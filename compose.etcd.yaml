# Adds etcd's API to the cluster: docker compose -f compose.yaml -f compose.etcd.yaml up -d
services:
  gateway:
    environment:
      PLINTH_ETCD_BIND: 0.0.0.0:2379
      PLINTH_ETCD_ADVERTISE: http://${PLINTH_ETCD_HOST:-127.0.0.1}:${PLINTH_ETCD_PORT:-2379}
      # For the temporary file of `etcdctl snapshot save`.
      PLINTH_DATA_DIR: /data
    volumes: ["gateway:/data"]
    ports: ["127.0.0.1:${PLINTH_ETCD_PORT:-2379}:2379"]

volumes:
  gateway:
