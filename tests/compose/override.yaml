# In Jaeger's place, its image being on a registry: a receiver of the test's own, which keeps what it
# is sent and gives it back where Jaeger shows its UI.
services:
  jaeger:
    image: plinth-test-compose:recorder
    entrypoint: [/usr/local/bin/otlp-recorder]
    command: ["0.0.0.0:4318", "0.0.0.0:16686"]
    healthcheck:
      test: ["CMD", "plinth", "health", "--url=http://127.0.0.1:4318"]

  # A gateway on each node, so that both sides of a cut have one.
  gateway-1: &gateway
    image: ${PLINTH_IMAGE}
    read_only: true
    dns_opt: ["ndots:0", "timeout:1", "attempts:1"]
    environment:
      PLINTH_BIND: 0.0.0.0:7000
      PLINTH_MEMORY: 1GiB
      PLINTH_CLUSTER_FILE: /cluster/cluster.json
      PLINTH_SECRET_FILE: /cluster/secret
      PLINTH_ADMIN_TOKEN_FILE: /cluster/admin-token
      PLINTH_STATE_READS: anyone
      PLINTH_TLS_DIR: /cluster/tls
      PLINTH_PLAINTEXT: accepted
      PLINTH_URL: https://127.0.0.1:7000
    healthcheck: {test: ["CMD", "plinth", "health"], interval: 5s}
    depends_on: {secret: {condition: service_completed_successfully}}
    command: [gateway, --node=node-1, --advertise=gateway-1, --foreman=foreman-1:7000]
    volumes: ["cluster:/cluster:ro"]
    networks: [backbone, node-1]
  gateway-2:
    <<: *gateway
    command: [gateway, --node=node-2, --advertise=gateway-2, --foreman=foreman-2:7000]
    networks: [backbone, node-2]
