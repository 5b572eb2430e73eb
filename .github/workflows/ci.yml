name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The set-up is tested on Debian 12. The tests create network namespaces, which an unprivileged container forbids.
      # With the run's number, consecutive runs cover different parts of the slow tests.
      - name: Run .ci/run on Debian
        run: >
          docker run --rm --init --privileged --volume "$PWD:/plinth" --workdir /plinth
          --env CI_RUN_NUMBER="$GITHUB_RUN_NUMBER" rust:1.100-bookworm
          sh -c 'git config --global --add safe.directory /plinth && rustup component add clippy rustfmt && .ci/run'
