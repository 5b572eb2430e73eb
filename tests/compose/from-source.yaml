# For tools/trials/test-image, which uses no registry: local base images, and Plinth's own trace store in Jaeger's place.
services:
  secret:
    build:
      args:
        BASE: plinth-test-image:base
        RUST_BASE: plinth-test-image:rust-base
  jaeger:
    image: ${PLINTH_IMAGE}
    pull_policy: never
    depends_on: [secret]
    command: [jaeger, "--bind=0.0.0.0:4318"]
    # The image has no wget, and the script asks the store itself.
    healthcheck: {test: [CMD, "true"]}
    ports: ["127.0.0.1::4318"]
