# Three nodes as containers, and Jaeger. The same cluster as that of `plinth up`, started by Docker
# instead: coordinators, storages, directors and the gateway announce themselves to their node's
# foreman, which starts logs, sequencer, commit proxy and resolver in its own container.
#
# A node's containers meet on the network of the node and reach the others over `backbone`. To cut a
# node off is to disconnect all of its containers from `backbone`.
#
# Names are resolved at each connect, so a container may come back at another address. What a
# container keeps is on a volume: `down` keeps it, `down --volumes` deletes it.

x-plinth: &plinth
  image: ${PLINTH_IMAGE:-plinth:local}
  # The service `secret` builds the image, or pulls it.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  # `plinth export` needs a temporary file if many keys have a TTL.
  tmpfs: ["/tmp:mode=1777,size=256m"]
  # Docker's default keeps every line.
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The name of a container that is down is asked about again soon, not in five seconds.
  dns_opt: ["ndots:0", "timeout:1", "attempts:1"]
  environment: &environment
    PLINTH_BIND: 0.0.0.0:7000
    # The memory of one node, of which each service takes its share. By default each would assume half of the machine.
    PLINTH_MEMORY: ${PLINTH_MEMORY:-1GiB}
    PLINTH_CLUSTER_FILE: /cluster/cluster.json
    PLINTH_SECRET_FILE: /cluster/secret
    PLINTH_ADMIN_TOKEN_FILE: /cluster/admin-token
    # Each service takes its node's certificate from there.
    PLINTH_TLS_DIR: /cluster/tls
    PLINTH_OTLP: http://jaeger:4318
    PLINTH_TRACE_UI: http://localhost:${PLINTH_JAEGER_PORT:-16686}
    # For `plinth health`, and for `plinth status` in the gateway's container.
    PLINTH_URL: https://127.0.0.1:7000
    PLINTH_CA: /cluster/tls/ca.pem
  healthcheck:
    test: ["CMD", "plinth", "health"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 60s
  depends_on:
    secret:
      condition: service_completed_successfully

# Passed on if they are set: docs/operate/compose.md#backups.
x-backup: &backup
  AWS_ACCESS_KEY_ID:
  AWS_SECRET_ACCESS_KEY:
  AWS_SESSION_TOKEN:
  AWS_REGION:
  AWS_ENDPOINT_URL:
  PLINTH_BACKUP_KEY_FILE:

services:
  # Fills the volume `cluster` with the cluster's file, secrets and certificates, and lets node-1 found the cluster, once.
  secret:
    <<: *plinth
    build:
      context: .
      target: final
      args:
        # The default is unoptimised. Set `release` to judge speed or to keep the cluster.
        PLINTH_PROFILE: ${PLINTH_PROFILE:-dev}
        PLINTH_CONDA_MIRROR:
        PLINTH_ROCKSDB:
    pull_policy: if_not_present
    restart: "no"
    environment:
      <<: [*environment, *backup]
      # The backup from which a new cluster starts.
      PLINTH_FROM:
      PLINTH_FROM_AT:
      PLINTH_FROM_TIMELINE:
    networks: [backbone]
    healthcheck: {disable: true}
    depends_on: {}
    command:
      - init
      - --dir=/cluster
      - --coordinators=coordinator-1@node-1=http://coordinator-1:7000,coordinator-1@node-2=http://coordinator-2:7000,coordinator-1@node-3=http://coordinator-3:7000
      - --nodes=node-1,node-2,node-3
      - --tls
      # Its gateway's port is published to this machine alone.
      - --open
      - --data-dir=/data/foreman
    volumes: ["cluster:/cluster", "foreman-1:/data"]

  coordinator-1:
    <<: *plinth
    command: [coordinator, --node=node-1, --advertise=coordinator-1, --foreman=foreman-1:7000, --data-dir=/data/coordinator]
    volumes: ["cluster:/cluster:ro", "coordinator-1:/data"]
    networks: [backbone, node-1]
  coordinator-2:
    <<: *plinth
    command: [coordinator, --node=node-2, --advertise=coordinator-2, --foreman=foreman-2:7000, --data-dir=/data/coordinator]
    volumes: ["cluster:/cluster:ro", "coordinator-2:/data"]
    networks: [backbone, node-2]
  coordinator-3:
    <<: *plinth
    command: [coordinator, --node=node-3, --advertise=coordinator-3, --foreman=foreman-3:7000, --data-dir=/data/coordinator]
    volumes: ["cluster:/cluster:ro", "coordinator-3:/data"]
    networks: [backbone, node-3]

  foreman-1:
    <<: *plinth
    command: [foreman, --node=node-1, --advertise=foreman-1, "--makes=log,sequencer,commit-proxy,resolver", --data-dir=/data/foreman]
    volumes: ["cluster:/cluster:ro", "foreman-1:/data"]
    networks: [backbone, node-1]
  foreman-2:
    <<: *plinth
    command: [foreman, --node=node-2, --advertise=foreman-2, "--makes=log,sequencer,commit-proxy,resolver", --data-dir=/data/foreman]
    volumes: ["cluster:/cluster:ro", "foreman-2:/data"]
    networks: [backbone, node-2]
  foreman-3:
    <<: *plinth
    command: [foreman, --node=node-3, --advertise=foreman-3, "--makes=log,sequencer,commit-proxy,resolver", --data-dir=/data/foreman]
    volumes: ["cluster:/cluster:ro", "foreman-3:/data"]
    networks: [backbone, node-3]

  storage-1:
    <<: *plinth
    command: [storage, --node=node-1, --advertise=storage-1, --foreman=foreman-1:7000, --data-dir=/data/storage]
    volumes: ["cluster:/cluster:ro", "storage-1:/data"]
    networks: [backbone, node-1]
  storage-2:
    <<: *plinth
    command: [storage, --node=node-2, --advertise=storage-2, --foreman=foreman-2:7000, --data-dir=/data/storage]
    volumes: ["cluster:/cluster:ro", "storage-2:/data"]
    networks: [backbone, node-2]
  storage-3:
    <<: *plinth
    command: [storage, --node=node-3, --advertise=storage-3, --foreman=foreman-3:7000, --data-dir=/data/storage]
    volumes: ["cluster:/cluster:ro", "storage-3:/data"]
    networks: [backbone, node-3]

  # One serves an epoch, the other stands by.
  director-1:
    <<: *plinth
    command: [director, --node=node-1, --advertise=director-1, --foreman=foreman-1:7000]
    volumes: ["cluster:/cluster:ro"]
    networks: [backbone, node-1]
  director-2:
    <<: *plinth
    command: [director, --node=node-2, --advertise=director-2, --foreman=foreman-2:7000]
    volumes: ["cluster:/cluster:ro"]
    networks: [backbone, node-2]

  gateway:
    <<: *plinth
    # Its port is published to this machine alone: anyone on it may look.
    environment:
      <<: [*environment, *backup]
      PLINTH_STATE_READS: anyone
      # Likewise it may do without TLS.
      PLINTH_PLAINTEXT: accepted
    command: [gateway, --node=node-3, --advertise=gateway, --foreman=foreman-3:7000]
    volumes: ["cluster:/cluster:ro"]
    networks: [backbone, node-3]
    ports: ["127.0.0.1:${PLINTH_GATEWAY_PORT:-4000}:7000"]

  jaeger:
    image: jaegertracing/jaeger:2.23.0
    command: [--config, /etc/jaeger/config.yaml]
    volumes: ["./monitoring/jaeger.yaml:/etc/jaeger/config.yaml:ro"]
    mem_limit: 1g
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "wget", "--quiet", "--spider", "http://127.0.0.1:16686"]
      interval: 5s
      timeout: 5s
      retries: 3
      start_period: 60s
    networks: [backbone]
    ports: ["127.0.0.1:${PLINTH_JAEGER_PORT:-16686}:16686"]

networks:
  backbone:
  node-1:
  node-2:
  node-3:

volumes:
  cluster:
  coordinator-1:
  coordinator-2:
  coordinator-3:
  foreman-1:
  foreman-2:
  foreman-3:
  storage-1:
  storage-2:
  storage-3:
