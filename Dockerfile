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

FROM ${RUST_BASE} AS toolchain
# Debian's RocksDB is linked statically: docs/adr/0011-rocksdb.md. Its Rust bindings are generated with libclang.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      librocksdb-dev libstdc++-14-dev libclang1-19 libclang-common-19-dev mold \
 && rm -rf /var/lib/apt/lists/* \
 && mkdir /rocksdb \
 && for library in rocksdb snappy bz2 lz4 z zstd; do ln -s /usr/lib/*/lib$library.a /rocksdb; done
# These override the settings for development builds in .cargo/config.toml.
ENV ROCKSDB_LIB_DIR=/rocksdb CC=gcc RUSTC_WRAPPER=
WORKDIR /plinth

FROM toolchain AS outline
COPY . .
RUN tools/image-outline /outline && cp -r --parents .cargo tools/image-compile tools/jaeger-ui tools/require-rocksdb /outline

# Three layers: dependencies, libraries, services. A change rebuilds its own layer and those after it.
FROM toolchain AS build
COPY --from=outline /outline .
RUN tools/jaeger-ui && tools/image-compile libs services apps
COPY libs libs
RUN tools/image-compile services apps
COPY services services
COPY apps apps
RUN tools/image-compile \
 && tools/require-rocksdb target/image/plinth \
 && mv target/image/plinth /usr/local/bin/plinth

FROM runtime AS final
COPY --from=build /usr/local/bin/plinth /usr/local/bin/plinth
