# Two images come from this file: `final` compiles the executable, and `prebuilt` takes one that exists.
# Docker's classic builder and BuildKit both work. See docs/containers.md#the-image.
ARG BASE=debian:trixie-slim
ARG RUST_BASE=rust:1.95-slim-trixie

FROM ${BASE} AS runtime
# The certificates are for S3 and for identity providers' keys.
# Data on volumes belongs to this user on every machine: the number is part of the format.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates \
 && rm -rf /var/lib/apt/lists/* \
 && groupadd --gid 10001 plinth \
 && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin plinth \
 && install --directory --owner plinth --group plinth --mode 0700 /data /cluster
USER 10001:10001
ENTRYPOINT ["/usr/local/bin/plinth"]

FROM runtime AS prebuilt
# Docker's classic builder runs this stage on its way to `final`, so the default must exist in a fresh checkout.
ARG EXECUTABLE=tools/missing-executable
COPY ${EXECUTABLE} /usr/local/bin/plinth

FROM ${RUST_BASE} AS build
# RocksDB's bindings are generated with libclang.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      curl g++ libclang1-19 libclang-common-19-dev
WORKDIR /plinth

# RocksDB has its own layer, because it is compiled where no library can be downloaded: docs/adr/0011-rocksdb.md.
ARG PLINTH_CONDA_MIRROR
COPY Cargo.lock .
COPY tools/install-packages tools/rocksdb /plinth/tools/
RUN tools/rocksdb

COPY . .
# Link-time optimisation would make the first `docker compose up` much slower. The packages have it.
RUN tools/jaeger-ui \
 && CARGO_PROFILE_RELEASE_LTO=off cargo install --locked --path apps/plinth --root /usr/local \
 && rm -r target "$CARGO_HOME/registry"

FROM runtime AS final
COPY --from=build /usr/local/bin/plinth /usr/local/bin/plinth
