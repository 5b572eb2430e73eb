# Two images come from this file: `final` compiles the executable, and `prebuilt` takes one that exists.
# Docker's classic builder and BuildKit both work. See docs/operate/compose.md#the-image.
ARG BASE=debian:trixie-slim
ARG RUST_BASE=rust:1.100-slim-trixie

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
ARG EXECUTABLE=tools/images/missing-executable
COPY ${EXECUTABLE} /usr/local/bin/plinth

# The workspace without its code. The result changes only with a manifest, so the dependencies stay cached.
FROM ${RUST_BASE} AS manifests
COPY . /source
WORKDIR /source
RUN mkdir /manifests \
 && find . -name Cargo.toml -o -name lib.rs -o -name main.rs -o -name build.rs -o -path '*/src/bin/*.rs' \
  | grep -v '^./[^/]*/[^/]*/tests/' | xargs cp --parents --target-directory /manifests Cargo.lock .cargo/config.toml \
 && find /manifests -name '*.rs' -exec sh -c 'printf "#![allow(warnings)]\nfn main() { }\n" >"$1"' sh {} \;

FROM ${RUST_BASE} AS build
# RocksDB's bindings are generated with libclang.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      curl g++ libclang1-19 libclang-common-19-dev unzip zstd
WORKDIR /plinth

# RocksDB has its own layer, because it is compiled where no library can be downloaded: docs/adr/0011-rocksdb.md.
ARG PLINTH_CONDA_MIRROR
ARG PLINTH_ROCKSDB
COPY Cargo.lock .
COPY tools/external/conda-package tools/external/install-packages tools/external/rocksdb /plinth/tools/external/
RUN tools/external/rocksdb

# Cargo's profile: `dev` compiles quickly, and `release` runs several times faster. Link-time optimisation is left to the
# packages, because it nearly doubles the time of a build. Neither image has debug assertions or overflow checks.
ARG PLINTH_PROFILE=dev
ENV CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=/build CARGO_PROFILE_RELEASE_LTO=off \
    CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_PROFILE_DEV_OVERFLOW_CHECKS=false
COPY --from=manifests /manifests .
COPY tools/external/jaeger-ui /plinth/tools/external/
RUN tools/external/jaeger-ui && cargo build --locked --profile "$PLINTH_PROFILE" --package plinth

# The sources may be older than the empty crates that were just compiled, so Cargo would not notice them.
COPY . .
RUN find apps layers libs services -name '*.rs' -exec touch {} + \
 && cargo build --locked --profile "$PLINTH_PROFILE" --package plinth \
 && mv /build/*/plinth /usr/local/bin \
 && rm -r /build

FROM runtime AS final
COPY --from=build /usr/local/bin/plinth /usr/local/bin/plinth
