# Stages: `runtime` is what the executable needs, `prebuilt` adds one that is built already, `build`
# builds one, `final` adds that. No BuildKit is needed.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS runtime
# Data on volumes belongs to this user on every machine: the number is part of the format.
RUN groupadd --gid 10001 plinth \
 && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin plinth \
 && install --directory --owner plinth --group plinth --mode 0700 /data /cluster
# An idle process gives its free memory back, in milliseconds.
ENV MIMALLOC_PURGE_DELAY=10
USER 10001:10001
ENTRYPOINT ["/usr/local/bin/plinth"]

FROM runtime AS prebuilt
# Docker's classic builder runs this stage on its way to `final`, so the default must exist in a fresh checkout.
ARG EXECUTABLE=tools/missing-executable
COPY ${EXECUTABLE} /usr/local/bin/plinth

FROM rust:1.95-bookworm AS build
WORKDIR /plinth
# RocksDB takes about an hour on two cores, so it has a layer that changes to Plinth do not invalidate.
COPY .cargo .cargo
COPY tools/setup tools/install-packages tools/rocksdb tools/rustc-wrapper tools/
COPY libs/store-rocksdb/source libs/store-rocksdb/source
RUN tools/setup && tools/rocksdb
COPY . .
RUN tools/jaeger-ui \
 && ROCKSDB_LIB_DIR=$(tools/rocksdb) cargo build --locked --release --package plinth --features editor \
 && tools/require-rocksdb target/release/plinth \
 && cp target/release/plinth /usr/local/bin/plinth

FROM runtime AS final
COPY --from=build /usr/local/bin/plinth /usr/local/bin/plinth
